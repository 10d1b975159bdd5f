"""Defines a task: its options, and how its arguments become JSON."""
