"""A task that opens a scope of its own, as Flask's application context is, while it handles an error."""

import asyncio
from contextlib import suppress

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session

from qstore.worker.sessions.scoped import LOST_CHANGES
from tests.support.application import Note

pytestmark = pytest.mark.slow


def call_service():
    raise ConnectionError("no answer")


@pytest.mark.parametrize("atomic", [True, False])
def test_changes_that_an_error_handler_leaves_in_its_scope_make_a_dead_letter(app, atomic):
    scopes = ["worker"]
    scoped = scoped_session(app.sessions, lambda: scopes[-1])

    @app.tasks.task(atomic=atomic, max_attempts=1)
    def work(end: str) -> None:
        with suppress(KeyError):
            try:
                call_service()
            except ConnectionError:
                scopes.append("own")
                try:
                    scoped.add(Note(text=end))
                    if end == "commit":
                        scoped.commit()
                    elif end == "raise":
                        raise
                    elif end == "other error":
                        raise KeyError from None
                finally:
                    scoped.remove()
                    scopes.pop()

    calls = [work.send(app.engine, end) for end in ("forget", "raise", "commit", "other error")]
    app.tasks.worker(scoped).drain()
    errors = [app.tasks.status(app.engine, call).error for call in calls]
    assert errors == [LOST_CHANGES, "ConnectionError: no answer", None, None]


def test_changes_that_an_async_error_handler_leaves_in_its_scope_make_a_dead_letter(app):
    async def run():
        async with app.async_engine() as engine:
            scopes = ["worker"]
            scoped = async_scoped_session(async_sessionmaker(engine), lambda: scopes[-1])

            @app.tasks.task(atomic=False)
            async def work() -> None:
                try:
                    call_service()
                except ConnectionError:
                    scopes.append("own")
                    scoped.add(Note(text="failed"))
                    await scoped.flush()
                    await scoped.remove()
                    scopes.pop()

            call = await work.send(engine)
            await app.tasks.worker(scoped).drain()
            return call

    assert app.tasks.status(app.engine, asyncio.run(run())).error == LOST_CHANGES


@pytest.mark.parametrize("atomic", [True, False])
def test_rows_that_an_error_handler_adds_and_drops_with_remove_get_a_warning(app, atomic, caplog):
    scoped = scoped_session(app.sessions)

    @app.tasks.task(atomic=atomic, max_attempts=1)
    def work(end: str) -> None:
        try:
            scoped.add(Note(text="before the error"))
            call_service()
        except ConnectionError:
            if end != "nothing":
                scoped.add(Note(text="failed"))
                getattr(scoped, end)()
            scoped.remove()

    for end in ("connection", "flush", "commit", "rollback", "nothing"):
        caplog.clear()
        work.send(app.engine, end)
        assert app.tasks.worker(scoped).drain() == 1
        assert ("has dropped uncommitted changes" in caplog.text) == (end in ("connection", "flush"))


def test_a_task_can_skip_a_bad_row_with_remove(app):
    scoped = scoped_session(app.sessions)

    @app.tasks.task(atomic=False)
    def work() -> None:
        for text in "1x2":
            with suppress(ValueError):
                scoped.add(note := Note())
                note.text = str(int(text))
                scoped.commit()
            scoped.remove()

    work.send(app.engine)
    app.tasks.worker(scoped).drain()
    assert (app.notes(), app.reasons()) == (["1", "2"], [])
