"""Where statements run: connections, locks and transactions on SQLite, turso and PostgreSQL, sync and async."""
