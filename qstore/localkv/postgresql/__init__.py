"""The key-value store on PostgreSQL. The repository calls the functions in `operations.py`."""
