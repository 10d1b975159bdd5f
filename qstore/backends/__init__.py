"""The back ends: connections, locks and transactions on SQLite, turso and PostgreSQL, sync and async."""
