"""Looks at the socket of a connection to a server."""

from __future__ import annotations

import select


def has_input(number: int) -> bool:
    """Whether a socket has something to read. An idle connection has nothing, unless the server has closed it."""
    if not hasattr(select, "poll"):  # Windows
        return bool(select.select([number], [], [], 0)[0])
    polling = select.poll()
    polling.register(number, select.POLLIN)
    return bool(polling.poll(0))
