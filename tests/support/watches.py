"""`tasks.on` lasts for the process, so a test that uses it must undo it."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import event

from qstore.tasks.changes import flushes, unseen


@contextmanager
def temporary_watches() -> Iterator[None]:
    """Remove the watches of the block at its end, and the listeners that they have added."""

    def listen(*arguments: Any, **options: Any) -> None:
        event.listen(*arguments, **options)
        stack.callback(event.remove, *arguments)

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        for module in (flushes, unseen):
            patch.setattr(module, "_watches", list(module._watches))
            patch.setattr(module, "event", SimpleNamespace(listen=listen, contains=event.contains))
            if not module._listen.cache_info().currsize:
                patch.setattr(module, "_listen", cache(module._listen.__wrapped__))
        stack.callback(flushes._watches_of.cache_clear)
        stack.callback(unseen._note_model)
        yield
