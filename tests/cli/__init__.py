"""Tests of the commands `qstore` and `alembic`."""
