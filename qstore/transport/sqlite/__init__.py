"""The transport on SQLite. The repository calls the functions in `operations.py`."""
