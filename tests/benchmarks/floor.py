"""The same commits as those of the mounted stores, with the least statements in bare SQLAlchemy."""

from itertools import count

from sqlalchemy import text

from tests.benchmarks.raw import EVENT

SEND = text("INSERT INTO floor_messages VALUES (:id, 0, :body)")
HIDE = text("UPDATE floor_messages SET is_hidden = 1 WHERE id = :id")
ACK = text("DELETE FROM floor_messages WHERE id = :id AND is_hidden = 1")


class Floor:
    """A queue without groups, leases or attempts, and keys without an expiry. Each operation is a transaction."""

    def __init__(self, engine):
        self.engine = engine
        self.ids = count()
        first = "FROM floor_messages WHERE is_hidden = 0 ORDER BY id LIMIT 1"
        if engine.name != "sqlite":
            first += " FOR UPDATE SKIP LOCKED"
        self.find = text(f"SELECT id, body {first}")
        self.take = text(f"UPDATE floor_messages SET is_hidden = 1 WHERE id = (SELECT id {first}) RETURNING id, body")
        conflict = "ON DUPLICATE KEY UPDATE" if engine.name == "mysql" else "ON CONFLICT (name) DO UPDATE SET"
        self.upsert = text(f"INSERT INTO floor_keys VALUES (:name, :value) {conflict} value = :value")
        binary = "BYTEA" if engine.name == "postgresql" else "BLOB"
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE floor_messages (id INT PRIMARY KEY, is_hidden INT, body TEXT)"))
            connection.execute(text("CREATE INDEX floor_visible ON floor_messages (is_hidden, id)"))
            connection.execute(text(f"CREATE TABLE floor_keys (name VARCHAR(50) PRIMARY KEY, value {binary})"))

    def cycle(self):
        """Send, receive and acknowledge a message."""
        with self.engine.begin() as connection:
            connection.execute(SEND, {"id": next(self.ids), "body": EVENT})
        with self.engine.begin() as connection:
            id = self._receive(connection)
        with self.engine.begin() as connection:
            connection.execute(ACK, {"id": id})

    def put(self, name, value):
        with self.engine.begin() as connection:
            connection.execute(self.upsert, {"name": name, "value": value})

    def _receive(self, connection):
        if self.engine.name != "mysql":
            return connection.execute(self.take).one().id
        id = connection.execute(self.find).one().id  # MySQL has no RETURNING
        connection.execute(HIDE, {"id": id})
        return id
