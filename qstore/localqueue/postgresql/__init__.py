"""The localqueue on PostgreSQL. The repository calls the functions in `operations.py`."""
