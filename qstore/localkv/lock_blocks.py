"""The open `with` blocks of locks, by which a lock notices that it would wait for its own caller."""

import asyncio
import os
import threading
from contextvars import Context, ContextVar, copy_context

_blocks: ContextVar[tuple[Block, ...]] = ContextVar("qstore_lock_blocks", default=())


class Block:
    """A `with` block of a lock. It can end in another context, so it is closed in place."""

    def __init__(self, name: str, token: bytes) -> None:
        self.name = name
        self.token = token
        """The value of the lock's key."""
        self.caller: object | None = _caller()
        """Who has entered the block. None once the block is closed."""

    def close(self) -> None:
        """Note that the lock was released."""
        self.caller = None


def open_block(name: str, token: bytes) -> Block:
    """Add a block to the caller's context."""
    block = Block(name, token)
    still_open = [earlier for earlier in _blocks.get() if earlier.caller is not None]
    _blocks.set((*still_open, block))
    return block


def enclosing_tokens(name: str) -> list[bytes]:
    """Return the tokens of the open blocks of a name in the caller's context, process, thread and asyncio task."""
    caller = _caller()
    return [block.token for block in _blocks.get() if block.name == name and block.caller == caller]


def context_without_blocks() -> Context:
    """Copy the caller's context for renewals. Only locks with equal contexts are renewed together."""
    context = copy_context()
    context.run(_blocks.set, ())
    return context


def _caller() -> object:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop is running
        task = None
    return os.getpid(), threading.current_thread(), task
