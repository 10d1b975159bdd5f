"""The key-value store on SQLite. The repository calls the functions in `operations.py`."""
