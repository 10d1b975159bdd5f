"""When a run is over, its variables are freed without the garbage collector."""

import asyncio
import gc
import logging
import time
import weakref
from contextlib import contextmanager, suppress

import pytest
from sqlalchemy.orm import Session

import qstore
from tests.support.application import Note, message
from tests.support.conditions import wait_until
from tests.support.workflows import pass_sleeps, step_with, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


class Video:
    pass


class Surrounding(qstore.Middleware):
    @contextmanager
    def around_run(self, message):
        yield


@pytest.fixture
def videos():
    logging.disable()  # pytest keeps log records, and so their errors
    gc.disable()
    yield []
    gc.enable()
    logging.disable(logging.NOTSET)


def upload():
    raise ConnectionError


async def fails(flow):
    upload()


async def sleeps(flow):
    await flow.sleep("pause", 60)


async def waits_in_vain(flow):
    await flow.wait("approval", "approved", 60)


async def fails_in_a_step(flow):
    await flow.run("upload", upload)


async def catches(flow):
    with suppress(ConnectionError):
        await fails_in_a_step(flow)


async def replays_an_error(flow):
    try:
        await fails_in_a_step(flow)
    finally:
        await sleeps(flow)


async def cleans_up(flow):
    try:
        await sleeps(flow)
        upload()
    finally:
        await flow.run("clean", int)


async def swallows_a_sleep(flow):
    with suppress(BaseException):
        await sleeps(flow)


async def retries_a_step(flow):
    await step_with(flow, max_attempts=2)("upload", upload)


async def is_undone(flow):
    await step_with(flow, undo=str)("reserve", int)
    await fails_in_a_step(flow)


async def fails_in_an_undo(flow):
    await step_with(flow, undo=lambda _: upload())("reserve", int)
    upload()


ENDINGS = (
    fails,
    sleeps,
    waits_in_vain,
    fails_in_a_step,
    catches,
    replays_an_error,
    cleans_up,
    swallows_a_sleep,
    retries_a_step,
    is_undone,
    fails_in_an_undo,
)


@pytest.mark.parametrize("middleware", [(), (Surrounding(),)], ids=["plain", "middleware"])
def test_a_run_frees_its_variables_however_it_ends(each_app, videos, middleware):
    app, endings = each_app, {each.__name__: each for each in ENDINGS}
    app.tasks.middleware = middleware

    @workflow(app, max_attempts=1)
    async def publish(flow):
        video, name = Video(), names[message().id]
        videos.append((name, weakref.ref(video)))
        await endings[name](flow)

    names = {publish.send(app.engine).id: name for name in endings}
    pass_sleeps(app)

    assert {name for name, _ in videos} == set(endings)
    assert [name for name, video in videos if video()] == []


def test_a_run_that_times_out_frees_its_variables(each_app, videos, time_out):
    app = each_app

    def work_until_stopped():
        time_out()
        while True:
            message().raise_if_stopped()
            time.sleep(0.01)

    async def hang():
        time_out()
        await asyncio.Event().wait()

    @workflow(app, max_attempts=1)
    async def publish(flow):
        video = Video()
        videos.append(weakref.ref(video))
        await flow.run("upload", hang if app.is_async else work_until_stopped)

    publish.send(app.engine)
    pass_sleeps(app)

    wait_until(lambda: videos[0]() is None)  # the worker does not wait for a thread that it has abandoned


@mysql_in_ci("app")
@pytest.mark.parametrize("commits", [0, 1, 2])
def test_a_call_frees_its_session(app, videos, commits):
    """A session that waits for the collector keeps its call's message, which can have megabytes."""
    sessions = []

    @app.task()
    def publish(session: Session) -> None:
        sessions.append(weakref.ref(session))
        for number in range(commits):
            session.add(Note(text=f"part {number}"))
            session.commit()
        session.add(Note(text="published"))

    publish.send(app.engine)
    assert app.drain() == 1
    assert sessions[0]() is None
