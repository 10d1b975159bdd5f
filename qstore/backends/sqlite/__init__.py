"""SQLite: connections to a file, its write lock, and the transactions on it."""
