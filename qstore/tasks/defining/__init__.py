"""Defines tasks: a function with its options and limits."""
