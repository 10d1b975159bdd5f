"""Answers what a message, a group or a key waits for."""
