"""Stores that a release has written, and that the checkout opens."""
