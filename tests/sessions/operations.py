"""The operations of applications on a session. To add an operation, write a function with `@operation`.

An operation writes only at its own place, so that each effect has one cause. It reports what it reads, each commit, and
each close outside an exception. If an AsyncSession has its own code for the operation, add that to `awaited.py`.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from sqlalchemy import Result, ScalarResult, delete, func, insert, select, text, update
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import qstore
from tests.sessions.application import SHARED_RUN, Row, foreign_rows, send_once, sent, stores
from tests.sessions.steps import Kind, Operation, Step

OPERATIONS: list[Operation] = []

SHARED_ROWS = select(Row).where(Row.run == SHARED_RUN).order_by(Row.place)
SHARED_VALUES = SHARED_ROWS.with_only_columns(Row.place)
STREAMED_ROWS = SHARED_ROWS.execution_options(yield_per=2)
STREAMED_VALUES = SHARED_VALUES.execution_options(yield_per=2)
DUPLICATE = insert(Row).values(run=SHARED_RUN, place=0)


class Caught(Exception):
    """An error that the program catches."""


class Failure(Exception):
    """An error that ends the program."""


def operation(kind: Kind, **traits: Any) -> Callable[[Callable[[Session, Step], None]], Operation]:
    def register(perform: Callable[[Session, Step], None]) -> Operation:
        OPERATIONS.append(Operation(perform.__name__, perform, kind, **traits))
        return OPERATIONS[-1]

    return register


# Reads


@operation(Kind.READ)
def read(session, step):
    step.run.note_read(session.scalar(select(func.count()).where(Row.run == step.run.number, Row.place >= 0)))


@operation(Kind.READ)
def get_key(session, step):
    stores.localkv(session).get("absent")


@operation(Kind.READ)
def read_in_write_session(session, step):
    with qstore.write_session(session):
        read.perform(session, step)


@operation(Kind.READ, needs="foreign table")
def read_foreign_table(session, step):
    session.execute(select(foreign_rows).filter_by(**step.key)).all()


@operation(Kind.WRITE)
def lock_row(session, step):
    session.execute(SHARED_ROWS.with_for_update()).all()


# Changes


@operation(Kind.WRITE)
def add(session, step):
    session.add(step.new_row())


@operation(Kind.WRITE)
def add_and_flush(session, step):
    session.add(step.new_row())
    session.flush()


@operation(Kind.WRITE)
def insert_row(session, step):
    session.execute(insert(Row).values(step.key))


@operation(Kind.WRITE, needs="ON CONFLICT")
def insert_rows_and_skip_one(session, step):
    dialect = postgresql if session.get_bind().dialect.name == "postgresql" else sqlite
    statement = dialect.insert(Row).on_conflict_do_nothing().returning(Row.part)
    result = session.connection().execute(statement, [step.key | {"part": part} for part in (0, 1, 1)])
    if dialect is postgresql:  # aiosqlite counts otherwise than the sync driver of the plain run
        step.run.note_read(result.rowcount)
    step.run.note_read(sorted(result.scalars()))


@operation(Kind.WRITE)
def insert_on_connection(session, step):
    session.connection().execute(insert(Row).values(step.key))


@operation(Kind.WRITE, needs="writing CTE")
def insert_with_cte(session, step):
    values = f"{step.run.number} AS run, {step.place} AS place, 0 AS part, 'new' AS note"
    session.execute(text(f"WITH fresh AS (SELECT {values}) INSERT INTO effects SELECT * FROM fresh"))


@operation(Kind.WRITE, needs_row=True)
def change_object(session, step):
    session.scalars(select(Row).filter_by(**step.key)).one().note = "changed"


@operation(Kind.WRITE, needs_row=True)
def delete_row(session, step):
    step.run.note_read(session.execute(delete(Row).filter_by(**step.key)).rowcount)


@operation(Kind.WRITE, needs="function")
def write_by_function(session, step):
    session.execute(select(func.add_effect(step.run.number, step.place)))


@operation(Kind.WRITE, needs="foreign table", stores_in="foreign table")
def write_foreign_table(session, step):
    session.execute(insert(foreign_rows).values(step.key))


@operation(Kind.WRITE, needs="transactional DDL", stores_in="views")
def create_view(session, step):
    session.execute(text(f"CREATE VIEW made_{step.run.number}_{step.place} AS SELECT 1 AS one"))


@operation(Kind.WRITE, stores_in="keys")
def put_key(session, step):
    stores.localkv(session).put(f"{step.run.number}:{step.place}", b"")


@operation(Kind.WRITE, stores_in="calls")
def send(session, step):
    sent.send(session, **step.key)


@operation(Kind.WRITE, stores_in="calls")
def send_on_commit(session, step):
    sent.send_on_commit(session, **step.key)


# Writes that change nothing


@operation(Kind.NO_ROW)
def update_no_row(session, step):
    step.run.note_read(session.execute(update(Row).filter_by(**step.key).values(note="changed")).rowcount)


@operation(Kind.NO_ROW)
def delete_absent_key(session, step):
    stores.localkv(session).delete("absent")


@operation(Kind.WRITE)
def skipped_send(session, step):
    send_once(session)


@operation(Kind.WRITE)
def temporary_table(session, step):
    name = f"scratch_{step.run.number}_{step.place}"
    session.execute(text(f"CREATE TEMPORARY TABLE {name} (id INTEGER PRIMARY KEY)"))
    session.execute(text(f"INSERT INTO {name} VALUES (1)"))
    step.run.note_read(session.scalar(text(f"SELECT count(*) FROM {name}")))
    drop = "DROP TEMPORARY TABLE" if session.get_bind().dialect.name == "mysql" else "DROP TABLE"
    session.execute(text(f"{drop} {name}"))


# Savepoints


@operation(Kind.READ)
def savepoint_reads(session, step):
    with session.begin_nested():
        read.perform(session, step)


@operation(Kind.WRITE)
def savepoint_writes(session, step):
    with session.begin_nested():
        session.add(step.new_row())


@operation(Kind.WRITE)
def savepoint_fails(session, step):
    with suppress(IntegrityError), session.begin_nested():
        session.execute(DUPLICATE)


@operation(Kind.WRITE)
def savepoint_undone(session, step):
    with suppress(Caught), session.begin_nested():
        insert_row.perform(session, step)
        raise Caught


def _get_or_create(session: Session, step: Step) -> None:
    with session.begin_nested():
        if session.scalar(select(Row).filter_by(**step.key)) is None:
            session.add(step.new_row())


@operation(Kind.READ, needs_row=True)
def get_or_create_finds(session, step):
    _get_or_create(session, step)


@operation(Kind.WRITE)
def get_or_create_creates(session, step):
    _get_or_create(session, step)


# Ends of a transaction


@operation(Kind.READ, commits=True, ends_transaction=True)
def commit(session, step):
    session.commit()
    step.run.note_commit()


@operation(Kind.READ, rolls_back=True, ends_transaction=True)
def rollback(session, step):
    session.rollback()


@operation(Kind.WRITE, rolls_back=True, ends_transaction=True)
def error_and_rollback(session, step):
    try:
        session.execute(DUPLICATE)
    except IntegrityError:
        session.rollback()


@operation(Kind.WRITE, commits=True, begins_transaction=True, ends_transaction=True)
def begin_block(session, step):
    with session.begin():
        session.add(step.new_row())
    step.run.note_commit()


@operation(Kind.WRITE, rolls_back=True, begins_transaction=True, ends_transaction=True)
def begin_block_fails(session, step):
    with suppress(Caught), session.begin():
        insert_row.perform(session, step)
        raise Caught


@operation(Kind.WRITE, commits=True)
def commit_connection(session, step):
    step.run.before_connection_commit(session)
    session.connection().commit()


# Closing


@operation(Kind.READ, ends_transaction=True)
def close(session, step):
    step.run.before_close(session)
    session.close()


@operation(Kind.READ, ends_transaction=True)
def reset(session, step):
    step.run.before_close(session)
    session.reset()


@operation(Kind.READ, ends_transaction=True, needs="scoped session")
def remove(session, step):
    step.run.before_close(session)
    step.run.registry.remove()


@operation(Kind.READ, ends_transaction=True)
def with_block_reads(session, step):
    with session:
        read.perform(session, step)
        step.run.before_close(session)


@operation(Kind.WRITE, commits=True, ends_transaction=True)
def with_block_commits(session, step):
    with session:
        session.add(step.new_row())
        commit.perform(session, step)
        step.run.before_close(session)


@operation(Kind.WRITE, rolls_back=True, ends_transaction=True)
def with_block_fails(session, step):
    with suppress(Caught), session:
        insert_row.perform(session, step)
        raise Caught


# Streams


def _across_commits(result: ScalarResult | Result, step: Step) -> Iterable[Any]:
    """A plain session's commit ends its results, so the plain run fetches them first. A task need not do that."""
    return result.all() if step.run.is_plain else result


@operation(Kind.READ)
def stream(session, step):
    step.run.note_read([row.place for row in session.scalars(STREAMED_ROWS)])


@operation(Kind.READ)
def leave_stream(session, step):
    for row in session.scalars(STREAMED_ROWS):
        step.run.note_read(row.place)
        break


@operation(Kind.WRITE)
def write_in_stream(session, step):
    """On MySQL, a plain session's statement ends its stream, so the plain run reads without `yield_per`."""
    for value in session.scalars(SHARED_VALUES if step.run.is_plain else STREAMED_VALUES):
        step.run.note_read(value)
        session.execute(insert(Row).values(**step.key, part=value))


@operation(Kind.READ, commits=True)
def commit_in_stream(session, step):
    for value in _across_commits(session.scalars(STREAMED_VALUES), step):
        step.run.note_read(value)
        commit.perform(session, step)


@operation(Kind.WRITE, commits=True)
def write_and_commit_in_stream(session, step):
    for value in _across_commits(session.scalars(STREAMED_VALUES), step):
        step.run.note_read(value)
        session.add(step.new_row(part=value))
        commit.perform(session, step)


@operation(Kind.READ, commits=True)
def commit_in_core_result(session, step):
    for (value,) in _across_commits(session.connection().execute(SHARED_VALUES), step):
        step.run.note_read(value)
        commit.perform(session, step)


@operation(Kind.READ, commits=True)
def commit_after_undone_stream(session, step):
    with suppress(Caught), session.begin_nested():
        values = session.scalars(STREAMED_VALUES)
        step.run.note_read(next(values))
        raise Caught
    commit.perform(session, step)  # `values` still refers to the stream


# Endings. They stand only at the end of a program, and so are not registered.


def _fail(session, step):
    raise Failure("the program fails")


def _retry(session, step):
    raise qstore.Retry(0)


fail = Operation("fail", _fail, Kind.READ)
retry = Operation("retry", _retry, Kind.READ)
