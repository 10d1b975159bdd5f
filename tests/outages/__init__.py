"""Outages of the database during a call."""
