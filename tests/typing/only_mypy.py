"""Only mypy infers the type of the events from an argument of `open`.

The other checkers take the default type, and so need `TransportRepository[int].open`. Overloads would help them, but
would cause false errors in a subclass that overrides `open`.
"""

from typing import assert_type

from qstore import AsyncTransportRepository, TransportRepository


async def open_with_an_event_type() -> None:
    assert_type(TransportRepository.open("data", event_type=int), TransportRepository[int])
    assert_type(await AsyncTransportRepository.open("data", event_type=int), AsyncTransportRepository[int])
