"""The types that only mypy infers."""

from collections.abc import Hashable
from typing import assert_type

from sqlalchemy import Engine

from qstore import AsyncTransportRepository, Sent, Tasks, TransportRepository


async def open_with_an_event_type() -> None:
    """The other checkers take the default type, and so need `TransportRepository[int].open`.

    Overloads would help them, but would cause false errors in a subclass that overrides `open`.
    """
    assert_type(TransportRepository.open("data", event_type=int), TransportRepository[int])
    assert_type(await AsyncTransportRepository.open("data", event_type=int), AsyncTransportRepository[int])


def a_first_argument_whose_type_includes_sessions(tasks: Tasks, engine: Engine) -> None:
    def log(value: object) -> None: ...
    def count(key: Hashable) -> None: ...

    assert_type(tasks.task(log).send(engine, 1), Sent)
    assert_type(tasks.task(timeout=1)(log).send(engine, 1), Sent)
    assert_type(tasks.task(count).send(engine, 1), Sent)
    assert_type(tasks.task(timeout=1)(count).send(engine, 1), Sent)
