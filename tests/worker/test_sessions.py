"""Nothing that a handler does with its session reaches the database before the ack."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event, func, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore import AsyncWorker, Worker
from tests.support import mysql
from tests.support.databases import for_worker
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive
from tests.support.shop import STORES, Base, Effect, Shop, async_engine, shop_on
from tests.support.write_lock import is_free

pytestmark = pytest.mark.slow


def add(session: Session, *numbers: int) -> None:
    session.add_all([Effect(id=number, message=number) for number in numbers])


def commits(session: Session) -> None:
    add(session, 1)
    session.commit()
    add(session, 2)


def rolls_back_after_a_commit(session: Session) -> None:
    add(session, 1)
    session.commit()
    for _ in range(2):
        add(session, 3)
        session.flush()
        session.rollback()
    add(session, 2)


def rolls_back_first(session: Session) -> None:
    add(session, 3)
    session.flush()
    session.rollback()
    add(session, 1, 2)
    session.commit()


def begins_twice(session: Session) -> None:
    for number in (1, 2):
        with session.begin():
            add(session, number)


def catches_an_integrity_error(session: Session) -> None:
    add(session, 1)
    session.commit()
    session.expunge_all()
    try:
        add(session, 1, 3)
        session.commit()
    except IntegrityError:
        session.rollback()
    add(session, 2)


def uses_savepoints(session: Session) -> None:
    for number in (1, 2):
        with session.begin_nested():
            add(session, number)
        with suppress(LookupError), session.begin_nested():
            add(session, 3)
            session.flush()
            raise LookupError
        session.commit()


def closes(session: Session) -> None:
    for number in (1, 2):
        with session:
            add(session, number)
            session.commit()
        with suppress(LookupError), session:
            add(session, 3)
            session.flush()
            raise LookupError


def calls_a_store_after_its_commit(session: Session) -> None:
    add(session, 1)
    session.commit()
    add(session, STORES.localkv(session).increment("counter", 2))
    session.commit()


HABITS = [
    *(commits, rolls_back_after_a_commit, rolls_back_first, begins_twice, catches_an_integrity_error),
    *(uses_savepoints, closes, calls_a_store_after_its_commit),
]


def test_own_transactions_of_a_handler_are_committed_with_the_ack_or_not_at_all(shop: Shop) -> None:
    seen: list[list[int]] = []

    def handle(session: Session, message: Any) -> None:
        habit(session)
        if shop.database != "open_engine":  # each transaction of this engine waits for the write lock
            seen.append(shop.effects())
        if message.attempt == 1:
            raise ConnectionError("no mail server")

    for habit in HABITS:
        shop.send("a")
        assert shop.worker(handle, atomic=True, retry_delay=lambda _: 0, max_attempts=2).drain() == 1
        assert (shop.effects(), shop.dead_letters(), shop.waiting()) == ([1, 2], [], 0), habit
        assert not any(seen), habit
        with Session(shop.engine) as session, session.begin():
            session.execute(text("DELETE FROM effects"))


def test_listeners_run_at_the_real_commit_and_their_error_is_only_logged(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[object] = []

    def send_mail(_: Session) -> None:
        seen.append((shop.effects(), shop.waiting()))
        raise ConnectionError("no mail server")

    def handle(session: Session, _message: Any) -> None:
        add(session, 1)
        event.listen(session, "before_commit", lambda _: add(session, 2))
        event.listen(session, "after_commit", send_mail)

    shop.send("a")
    assert shop.worker(handle, on_event=lambda event: seen.append(event.name)).drain() == 1
    assert seen == ["started", ([1, 2], 0), "succeeded"]
    assert "no mail server" in caplog.text


def test_listeners_see_each_transaction_of_the_handler(file_shop: Shop) -> None:
    seen: list[str] = []

    def handle(session: Session, _message: Any) -> None:
        event.listen(session, "after_begin", lambda *_: seen.append("begin"))
        event.listen(session, "after_commit", lambda _: seen.append("commit"))
        begins_twice(session)
        seen.append("end")

    file_shop.send("a")
    assert file_shop.worker(handle, atomic=True).drain() == 1
    assert seen[:5] == ["begin", "commit", "begin", "commit", "end"]


@pytest.mark.parametrize(("options", "expected"), [({}, [True, True, True]), ({"atomic": True}, [True, False, False])])
def test_the_end_of_a_transaction_releases_the_write_lock_unless_a_commit_is_held(
    sqlite_shop: Shop, options: dict[str, Any], expected: list[bool]
) -> None:
    path, free = Path(str(sqlite_shop.engine.url.database)), []

    def handle(session: Session, _message: Any) -> None:
        for end in (session.rollback, session.commit, session.rollback):
            session.scalar(select(func.count(Effect.id)))
            end()
            free.append(is_free(path))

    sqlite_shop.send("a")
    assert sqlite_shop.worker(handle, **options).drain() == 1
    assert free == expected


@pytest.fixture(params=["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def own_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    """An application with one message, for tests that create their worker themselves."""
    with shop_on(request.param, tmp_path, "localqueue") as shop:
        shop.send("a")
        yield shop


def fail_once(habit: Callable[[Any], None], session: Any, message: Any) -> None:
    habit(session)
    if message.attempt == 1:
        raise ConnectionError("no mail server")


def test_a_session_with_binds_is_covered(own_shop: Shop) -> None:
    sessions = sessionmaker(binds={Base: for_worker(own_shop.engine)})
    worker = Worker(own_shop.queue, lambda *it: fail_once(commits, *it), session=sessions, atomic=True, retry_delay=0)
    assert (worker.drain(), own_shop.effects(), own_shop.dead_letters()) == (1, [1, 2], [])


def test_code_that_uses_a_scoped_session_gets_that_of_the_handler(own_shop: Shop) -> None:
    """Also in `around`, which surrounds the commit and sees the exception."""
    scoped, seen = scoped_session(sessionmaker(for_worker(own_shop.engine))), list[object]()

    @contextmanager
    def around(_message: Any) -> Iterator[None]:
        scoped.execute(text("SELECT 1"))
        try:
            yield
        except ConnectionError as error:
            seen.append(str(error))
        seen.append(own_shop.effects())

    def handle(_session: Session, message: Any) -> None:
        fail_once(commits, scoped, message)

    assert Worker(own_shop.queue, handle, session=scoped, around=around, atomic=True, retry_delay=0).drain() == 1
    assert seen == ["no mail server", [], [1, 2]]


def test_a_conflict_after_a_read_in_around_holds_up_no_later_attempt(tmp_path: Path) -> None:
    attempts: list[int] = []

    async def main(shop: Shop) -> int:
        engine = async_engine(shop.engine.url, shop.database)
        event.listen(engine.sync_engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        scoped = async_scoped_session(async_sessionmaker(for_worker(engine)), asyncio.current_task)

        @asynccontextmanager
        async def around(message: Any) -> Any:
            attempts.append(message.attempt)
            await scoped.execute(select(Effect))
            if len(attempts) == 1:  # SQLite refuses the write lock to a transaction that has read older data
                with Session(shop.engine) as other, other.begin():
                    add(other, 1)
            yield

        async def handle(session: Any, _message: Any) -> None:
            add(session, 2)

        try:
            return await AsyncWorker(
                STORES.localqueue(engine), handle, session=scoped, around=around, timeout=5
            ).drain()
        finally:
            await engine.dispose()

    with shop_on("sqlite", tmp_path, "localqueue") as shop:
        shop.send("a")
        assert (asyncio.run(main(shop)), attempts, shop.effects()) == (1, [1, 1], [1, 2])


def test_an_async_handler_can_use_a_scoped_session_and_close_it(own_shop: Shop) -> None:
    seen: list[list[int]] = []

    async def main() -> int:
        engine = async_engine(own_shop.engine.url, own_shop.database)
        scoped = async_scoped_session(async_sessionmaker(for_worker(engine)), asyncio.current_task)

        @asynccontextmanager
        async def around(_message: Any) -> Any:
            yield
            seen.append(own_shop.effects())

        async def handle(session: Any, message: Any) -> None:
            scoped.add(Effect(message=1))
            await scoped.commit()
            with suppress(LookupError):
                async with session:
                    session.add(Effect(message=3))
                    await session.flush()
                    raise LookupError
            async with session:
                session.add(Effect(message=2))
                await session.commit()
            fail_once(lambda _: None, session, message)

        try:
            queue = STORES.localqueue(engine)
            return await AsyncWorker(queue, handle, session=scoped, around=around, atomic=True, retry_delay=0).drain()
        finally:
            await engine.dispose()

    assert (asyncio.run(main()), seen) == (1, [[1, 2]])


def test_a_connection_that_the_server_has_ended_is_a_failed_attempt(
    tmp_path: Path, server: str, store: str, awaited: bool
) -> None:
    """As with `idle_in_transaction_session_timeout`. It is no conflict, after which the handler would be repeated."""
    attempts: list[int] = []

    def handle(session: Session, message: Any) -> None:
        attempts.append(message.attempt)
        if server == "mysql":
            mysql.rows(shop.engine.url, f"KILL {session.scalar(text('SELECT connection_id()'))}")
        else:
            shop.rows(f"SELECT pg_terminate_backend({session.scalar(text('SELECT pg_backend_pid()'))}, 5000)")

    with shop_on(server, tmp_path, store, awaited=awaited) as shop:
        shop.send("a")
        assert shop.worker(handle, max_attempts=2, retry_delay=lambda _: 0).drain() == 1
        assert attempts == [1, 2]


def test_a_handler_that_closes_its_session_with_changes_is_not_advised_to_commit(file_shop: Shop) -> None:
    def handle(session: Session, _message: Any) -> None:
        with session:
            add(session, 1)

    file_shop.send("a")
    file_shop.worker(handle).drain()
    [dead_letter] = file_shop.dead_letters()
    assert "uncommitted changes" in str(dead_letter)
    assert "commit()" not in str(dead_letter)
    assert file_shop.effects() == []
