"""Workers share signals with each other, and with the application."""

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from qstore import AsyncLocalQueueRepository, AsyncWorker, ReceivedMessage
from qstore.worker.process import SIGNALS, stop_on_signals
from tests.support.systems import only_unix


@pytest.fixture(autouse=True)
def default_handlers() -> Iterator[None]:
    found = {number: signal.signal(number, signal.SIG_DFL) for number in SIGNALS}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    for number, handler in found.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("stopped_before", [[], [0], [1]])
def test_signal_stops_all_workers_that_still_run(tmp_path: Path, place: str, stopped_before: list[int]) -> None:
    places = [place, str(tmp_path / "other.sqlite")]

    async def main() -> None:
        has_started = [asyncio.Event(), asyncio.Event()]

        async def start(message: ReceivedMessage) -> None:
            has_started[int(str(message.payload))].set()

        async with asyncio.timeout(60), AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            workers, runs = [], []
            for number in range(2):
                queue = await stack.enter_async_context(AsyncLocalQueueRepository.open(places[number]))
                await queue.send(str(number))
                workers.append(AsyncWorker(queue, start))
                runs.append(group.create_task(workers[-1].run()))
                await has_started[number].wait()
            for number in stopped_before:
                workers[number].stop()
                await runs[number]
            signal.raise_signal(signal.SIGTERM)

    before = signal.getsignal(signal.SIGTERM)
    asyncio.run(main())
    assert signal.getsignal(signal.SIGTERM) is before


@only_unix("fork")
def test_worker_in_a_child_process_of_a_handler_gets_its_own_signals() -> None:
    """For example if the handler uses multiprocessing, which may fork."""
    received: list[str] = []
    with stop_on_signals(lambda: received.append("parent")):
        if (child := os.fork()) == 0:
            with stop_on_signals(lambda: received.append("child")):
                os.kill(os.getpid(), signal.SIGTERM)
            os._exit(0 if received == ["child"] else 1)
        assert os.waitpid(child, 0)[1] == 0
    assert received == []


@pytest.mark.parametrize("number", SIGNALS)
@pytest.mark.parametrize("repeat", [False, True])
def test_handler_of_the_application_is_called_once_after_the_last_worker(number: int, repeat: bool) -> None:
    events: list[object] = []
    signal.signal(number, lambda received, _: events.append(received))
    with stop_on_signals(lambda: events.append("stop"), repeat=repeat):
        with stop_on_signals(lambda: events.append("stop"), repeat=repeat):
            signal.raise_signal(number)
        events.append("stopped")
    assert events == ["stop", "stop", "stopped", number]


def test_handler_of_the_application_is_called_also_if_the_worker_fails() -> None:
    received: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: received.append(number))

    def run() -> None:
        with stop_on_signals(lambda: None):
            signal.raise_signal(signal.SIGTERM)
            raise ConnectionError

    with pytest.raises(ConnectionError):
        run()
    assert received == [signal.SIGTERM]


def test_server_that_runs_a_worker_as_a_task_gets_the_signal(place: str) -> None:
    async def main() -> None:
        has_started, should_exit = asyncio.Event(), asyncio.Event()
        signal.signal(signal.SIGTERM, lambda *_: should_exit.set())  # as uvicorn does

        async def start(_: ReceivedMessage) -> None:
            has_started.set()

        async with asyncio.timeout(20), AsyncLocalQueueRepository.open(place) as queue:
            await queue.send("one")
            task = asyncio.create_task(AsyncWorker(queue, start).run())
            await has_started.wait()
            signal.raise_signal(signal.SIGTERM)
            await should_exit.wait()
            assert task.done()

    asyncio.run(main())


def test_ctrl_c_reaches_neither_python_nor_asyncio() -> None:
    stops: list[None] = []

    def interrupt() -> None:
        with stop_on_signals(lambda: stops.append(None)):
            signal.raise_signal(signal.SIGINT)

    async def main() -> None:
        interrupt()
        await asyncio.sleep(0)  # a cancellation would arrive here

    try:
        interrupt()
        asyncio.run(main())
    except KeyboardInterrupt:
        pytest.fail("Ctrl-C was passed on")
    assert len(stops) == 2


@pytest.mark.parametrize("repeat", [False, True])
@only_unix("signal handlers in event loops")
def test_callback_of_the_event_loop_is_called_once(repeat: bool) -> None:
    async def main() -> list[str]:
        events: list[str] = []
        loop, is_done = asyncio.get_running_loop(), asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, events.append, "callback")
        loop.add_signal_handler(signal.SIGUSR1, is_done.set)
        with stop_on_signals(lambda: events.append("stop"), repeat=repeat):
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGUSR1)  # the loop takes signals in their order
        await is_done.wait()
        return events

    assert asyncio.run(main()) == ["stop", "callback"]


def test_server_that_starts_after_the_worker_keeps_its_handler() -> None:
    events: list[str] = []
    signal.signal(signal.SIGTERM, lambda *_: events.append("application"))
    with stop_on_signals(lambda: events.append("stop")):
        found = signal.signal(signal.SIGTERM, lambda *_: events.append("server"))
    signal.raise_signal(signal.SIGTERM)
    signal.signal(signal.SIGTERM, found)  # at its end, uvicorn restores the handler and repeats the signal
    signal.raise_signal(signal.SIGTERM)
    assert events == ["server", "application"]
