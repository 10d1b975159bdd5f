"""Keeps passwords out of usage errors, which quote an argument that is in the wrong position."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from typer.core import TyperGroup
from typing_extensions import override

from qstore.backends.database.errors import hide_passwords


class Commands(TyperGroup):
    """The group of all commands."""

    @override
    def make_context(self, *arguments: Any, **named: Any) -> Any:
        with _hiding_passwords():
            return super().make_context(*arguments, **named)

    @override
    def invoke(self, ctx: Any) -> Any:
        with _hiding_passwords():
            return super().invoke(ctx)


@contextmanager
def _hiding_passwords() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        # The class of usage errors belongs to click or to typer, depending on the version.
        if isinstance(message := vars(error).get("message"), str):
            vars(error)["message"] = hide_passwords(message)
        raise
