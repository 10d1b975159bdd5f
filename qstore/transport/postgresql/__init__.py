"""The transport on PostgreSQL. The repository calls the functions in `operations.py`."""
