"""Runs the calls of tasks, in a worker or in a test."""
