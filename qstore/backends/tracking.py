"""Answers each question about what a transaction has done. One `Tracker` sees the statements of a connection.

| question | who asks | how it differs |
|---|---|---|
| `TransactionWrites.exist` | a commit | The database answers, so functions count, and on PostgreSQL row locks. |
| `Baseline.has_later_writes` | kept locks | It needs no statement, and errs towards yes: nothing is taken back. |
| `Baseline.has_later_changes` | `close()`, `around` | It counts only what a rollback would drop. |
| `Tracker.has_only_read` | the ack | It is for a lost connection, whose database cannot answer. |

Whether a connection has SQLite's write lock is a further question, which `host_transaction` answers.
"""

import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple, override
from weakref import ref

from sqlalchemy import Connection, CursorResult, RootTransaction
from sqlalchemy.engine.interfaces import ExecuteStyle

from qstore.backends.database.error_kinds import noting_store_errors
from qstore.backends.sqlite.host_transaction import is_in_transaction, schema_version, total_changes
from qstore.backends.statement_kinds import SAVEPOINTS, Classified, Kind, classify
from qstore.compat.sqlalchemy.execution import Observer, OpenCursor, observer_of

_HAS_FOREIGN_WRITE = """EXISTS (SELECT FROM pg_catalog.pg_foreign_table WHERE ftrelid = ANY (ARRAY(
    SELECT relation FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock')))"""

HAS_WRITTEN = f"(pg_current_xact_id_if_assigned() IS NOT NULL OR {_HAS_FOREIGN_WRITE})"
"""PostgreSQL gives a transaction its id when it first writes or locks a row, but not for a foreign table."""

_COUNT_IDS = "SELECT count(*) FROM pg_catalog.pg_locks WHERE locktype = 'transactionid' AND pid = pg_backend_pid()"
"""An open savepoint gets its id at the same moment, but only the lock on that id shows it."""


class _OpenResult(NamedTuple):
    cursor: ref[OpenCursor]
    transaction: RootTransaction | None


class Tracker(Observer):
    """Counts the writes of a connection, and knows its open results. `tracker_of` creates it.

    A count has a meaning only beside an earlier one. On SQLite, the driver counts the rows. On a server, each
    statement counts as one.
    """

    on_end: Callable[[], None] | None = None
    """Called before a statement that would end the transaction, and on SQLite before one that finds it ended."""
    before_write: Callable[[], None] | None = None
    """On SQLite, called before a write, a savepoint or a streamed read. While it is set, other reads fetch all rows."""
    after_script: Callable[[Connection, BaseException | None], None] | None = None
    """On a server, called after a text that can have several statements, with its error."""
    fetches_before_statements = False
    """Whether each statement first fetches the rest of the open results."""
    has_failed = False
    """Whether the last statement has failed. SQLite can then have rolled back by itself."""
    _writes = 0
    """The writes that the driver does not count."""
    _no_changes = 0
    """How many of all writes are no changes."""
    _has_read = False
    _has_done_more = False
    _temporary_tables: frozenset[str | None] = frozenset()
    _open_results: tuple[_OpenResult, ...] = ()

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._is_sqlite = connection.dialect.name == "sqlite"
        self._is_lazy = self._is_sqlite and not connection.dialect.is_async
        """Whether the driver leaves the rows of each result in the database, until they are fetched."""
        self._earlier_rows = total_changes(connection) if self._is_sqlite else None
        """None unless the driver counts rows."""
        self._savepoints: dict[str | None, tuple[int, tuple[_OpenResult, ...]]] = {}
        """The changes and the open results at the start of each savepoint."""

    def writes(self, connection: Connection) -> int:
        """Return a number that grows with each statement that can have written. It begins at 0."""
        if self._earlier_rows is None:
            return self._writes
        return self._writes + (total_changes(connection) or 0) - self._earlier_rows

    def changes(self, connection: Connection) -> int:
        """As `writes`, without the statements that have found no row, temporary tables and undone savepoints."""
        return self.writes(connection) - self._no_changes

    @property
    def has_only_read(self) -> bool:
        """Whether the connection has run statements, and all were reads that call no function."""
        return self._has_read and not self._has_done_more

    def forget_changes(self, connection: Connection, earlier: int) -> None:
        """Note that the writes since an earlier result of `changes` have left the data as it was."""
        self._no_changes += self.changes(connection) - earlier

    def fetch_open_results(self) -> None:
        """Fetch the remaining rows of each result that the caller still has, unless a rollback has ended it."""
        results = self._open_results
        self._open_results = ()
        for reference, transaction in results:
            cursor = reference()
            if cursor is not None and transaction is not None and transaction.is_active:
                # On a server, the error can have ended the transaction.
                cursor.fetch_rest(transaction.connection, row_by_row=self._is_lazy, raises_at_once=not self._is_sqlite)

    def notice_end(self, connection: Connection) -> None:
        """Call `on_end` if the driver has ended SQLite's transaction, as `executescript` does."""
        if self.on_end is not None and self._is_sqlite and not self.has_failed and not is_in_transaction(connection):
            self.on_end()

    @override
    def before(self, connection: Connection, statement: str | None, options: Any) -> tuple[Any, bool]:
        facts = classify(statement)
        if self.on_end is not None and facts.kind is Kind.END:
            self.on_end()
        if self._open_results and self.fetches_before_statements:
            self.fetch_open_results()
        if not self._is_sqlite:
            may_be_script = statement is None or ";" in statement
            return (facts, None, may_be_script), facts.kind is Kind.ROWS
        self.notice_end(connection)
        if self.before_write is not None and _needs_write_lock(statement, facts, options):
            self.before_write()
        earlier = None
        if facts.kind is Kind.SCHEMA:
            earlier = schema_version(connection)
        elif facts.kind is Kind.ROWS and facts.name in self._temporary_tables:
            earlier = self.changes(connection)
        return (facts, earlier, False), False

    @override
    def after(self, connection: Connection, note: Any, result: CursorResult[Any] | None) -> None:
        facts, earlier, may_be_script = note
        self.has_failed = result is None
        if may_be_script and self.after_script is not None:
            self.after_script(connection, sys.exception() if self.has_failed else None)
        if facts.may_write or facts.calls_function:
            self._has_done_more = True
        elif facts.kind is Kind.READ:
            self._has_read = True
        if facts.may_write and self._earlier_rows is None:
            self._count_statement(connection, facts, result)
        if result is None:
            return
        if result.cursor is not None:
            self._note_result(connection, facts, result)
        if earlier is not None:
            self._correct_driver(connection, facts, earlier)
        if facts.kind is Kind.TEMPORARY_TABLE:
            self._temporary_tables |= {facts.name}
        elif facts.kind in SAVEPOINTS:
            self._note_savepoint(connection, facts)

    def _count_statement(self, connection: Connection, facts: Classified, result: CursorResult[Any] | None) -> None:
        """Count a write on a server."""
        is_postgresql = connection.dialect.name == "postgresql"
        if result is None or facts.name in self._temporary_tables:
            is_change = False
        elif facts.kind is Kind.ROWS:
            counts_only_last_batch = result.context.execute_style is ExecuteStyle.INSERTMANYVALUES
            is_change = counts_only_last_batch or result.rowcount != 0
        else:  # MySQL has committed DDL by itself
            is_change = facts.kind is Kind.HIDDEN_ROWS or (facts.kind is Kind.SCHEMA and is_postgresql)
        self._writes += 1
        self._no_changes += not is_change

    def _correct_driver(self, connection: Connection, facts: Classified, earlier: int) -> None:
        """SQLite's driver counts the rows of a temporary table, and no DDL."""
        if facts.kind is not Kind.SCHEMA:
            self.forget_changes(connection, earlier)
        elif schema_version(connection) != earlier:
            self._writes += 1

    def _note_savepoint(self, connection: Connection, facts: Classified) -> None:
        if facts.kind is Kind.SAVEPOINT:
            self._savepoints[facts.name] = self.changes(connection), self._open_results
        elif facts.kind is Kind.RELEASE:
            self._savepoints.pop(facts.name, None)
        elif facts.name in self._savepoints:
            changes, self._open_results = self._savepoints[facts.name]  # PostgreSQL has closed the later cursors
            self.forget_changes(connection, changes)

    def _note_result(self, connection: Connection, facts: Classified, result: CursorResult[Any]) -> None:
        """Remember a result whose rows are still in the database."""
        # The driver counts the rows of RETURNING only when the last one is fetched. An error then undoes the write.
        if self._is_lazy and (facts.may_write or self.before_write is not None):
            OpenCursor(result).fetch_rest(connection, row_by_row=True, raises_at_once=facts.may_write)
        elif self._is_lazy or result.context.execution_options.get("stream_results"):
            held = [known for known in self._open_results if known.cursor() is not None]
            self._open_results = (*held, _OpenResult(ref(OpenCursor(result)), connection.get_transaction()))


def _needs_write_lock(statement: str | None, facts: Classified, options: Any) -> bool:
    if statement == "BEGIN":  # a store begins a transaction for its reads
        return False
    is_streamed = bool(options.get("stream_results") or options.get("yield_per"))
    return facts.may_write or facts.kind is Kind.SAVEPOINT or is_streamed


def tracker_of(connection: Connection) -> Tracker:
    """Return the tracker of a connection. The first call creates it, and runs no statement."""
    tracker: Tracker = observer_of(connection) or Tracker(connection)
    return tracker


def forgetter_of(connection: Connection) -> Callable[[], None]:
    """Return a function which notes that the writes from now until its call have left the data as it was."""
    tracker = observer_of(connection)
    if tracker is None:
        return lambda: None
    return partial(tracker.forget_changes, connection, tracker.changes(connection))


class TransactionWrites:
    """Whether a transaction has written. Create the object when the transaction begins.

    With `since_start`, it counts from the creation of the connection's tracker instead.
    """

    condition = HAS_WRITTEN
    """The SQL with which PostgreSQL answers `exist`."""

    def __init__(self, connection: Connection, *, since_start: bool = False) -> None:
        self.connection = connection
        self.tracker = tracker_of(connection)
        self._earlier: int | None = 0 if since_start else self.tracker.writes(connection)

    def assume(self) -> None:
        """Note that the transaction began before this object was created, so it may already have written."""
        self._earlier = None

    def exist(self) -> bool:
        """Whether a commit would change the database. True if unknown. On PostgreSQL, the check runs a statement."""
        connection = self.connection
        if connection.dialect.name == "postgresql":
            with noting_store_errors(connection.engine):
                return bool(connection.exec_driver_sql(f"SELECT {self.condition}").scalar())
        has_written = self.tracker.writes(connection) != self._earlier
        return has_written and (connection.dialect.name != "sqlite" or is_in_transaction(connection))


class SavepointWrites(TransactionWrites):
    """The same for a savepoint that stands for a transaction. Create the object just before the savepoint."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        if connection.dialect.name == "postgresql":
            earlier_ids = connection.exec_driver_sql(_COUNT_IDS).scalar_one()
            self.condition = f"(({_COUNT_IDS}) > {earlier_ids:d} OR {_HAS_FOREIGN_WRITE})"


class Baseline:
    """A moment in the work of some connections. One that is opened later must get its tracker at once."""

    def __init__(self, connections: Iterable[Connection] = ()) -> None:
        self._writes: dict[Connection, int] = {}
        self._changes: dict[Connection, int] = {}
        for connection in _usable(connections):
            tracker = tracker_of(connection)
            self._writes[connection] = tracker.writes(connection)
            self._changes[connection] = tracker.changes(connection)

    def has_later_writes(self, connections: Iterable[Connection]) -> bool:
        """Whether any of these connections can have written since. This runs no statement."""
        return any(
            tracker_of(connection).writes(connection) != self._writes.get(connection, 0)
            for connection in _usable(connections)
        )

    def has_later_changes(self, connections: Iterable[Connection]) -> bool:
        """Whether any of these connections has changed data since, and a rollback would drop that change."""
        for connection in _usable(connections):
            has_changes = tracker_of(connection).changes(connection) > self._changes.get(connection, 0)
            if has_changes and _confirms_write(connection):
                return True
        return False


def _confirms_write(connection: Connection) -> bool:
    """Whether the database agrees that an open transaction has written. Only PostgreSQL and SQLite can object."""
    writes = TransactionWrites(connection)
    writes.assume()
    return writes.exist()


def _usable(connections: Iterable[Connection]) -> list[Connection]:
    return [connection for connection in connections if not (connection.closed or connection.invalidated)]
