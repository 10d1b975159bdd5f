"""Hides the values that SQLAlchemy, the databases and pydantic quote in their errors. They can be secrets."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy.exc import StatementError

_NEXT_PART = r"(?=\n(?:HINT: |CONTEXT: |QUERY: |\[SQL: |\[parameters: |\(Background on this error )|\n?\Z)"

_QUOTED = (
    (re.compile(r"\[parameters: .*"), "[parameters: hidden]"),
    (re.compile(rf"(\bDETAIL: +(?:Failing row contains |Key \(.*?\)=)?)(?s:.*?){_NEXT_PART}"), r"\1hidden"),
    # MySQL names the value that it has refused, and then its key or column.
    (
        re.compile(r"(\(1062, .Duplicate entry |\(\d{4}, .Incorrect \w+ value: )(?:.*?'(?= for (?:key|column) )|.*)"),
        r"\1hidden",
    ),
    (re.compile(r"\binput_value=.{0,200}?(?=, input_type=\w+\])", re.DOTALL), "input_value=hidden"),
)


def without_values(text: str) -> str:
    """Replace the values in the text of one error with the word `hidden`."""
    for pattern, replacement in _QUOTED:
        text = pattern.sub(replacement, text)
    return text


@contextmanager
def hiding_parameters(error: BaseException) -> Iterator[None]:
    """In the block, the errors of SQLAlchemy among an error and its causes print no parameters."""
    shown = [cause for cause in _with_causes(error) if isinstance(cause, StatementError) and not cause.hide_parameters]
    for cause in shown:
        cause.hide_parameters = True
    try:
        yield
    finally:
        for cause in shown:
            cause.hide_parameters = False


def _with_causes(error: BaseException) -> list[BaseException]:
    found = {}
    unread: list[BaseException | None] = [error]
    while unread:
        current = unread.pop()
        if current is not None and id(current) not in found:
            found[id(current)] = current
            unread += [current.__cause__, current.__context__]
            if isinstance(current, BaseExceptionGroup):
                unread += current.exceptions
    return list(found.values())
