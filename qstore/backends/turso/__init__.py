"""Support for turso, a rewrite of SQLite, for files that other programs open with it."""
