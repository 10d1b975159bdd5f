"""Engines, transactions and locks for PostgreSQL."""
