"""The back ends: connections, locks and transactions on SQLite, turso, PostgreSQL and MySQL, sync and async."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
