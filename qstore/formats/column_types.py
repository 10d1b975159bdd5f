"""The SQLAlchemy types of columns whose usual type does not suit MySQL: its TEXT has 64 KiB, and ignores the case."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from sqlalchemy import DateTime, String, Text
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.types import TypeEngine

from qstore.formats.mysql import EXACT
from qstore.formats.naming import MYSQL


class ExactText(String):
    """A text on MySQL that is compared by its bytes. Without a length, it is a LONGTEXT."""


class Microseconds(DateTime):
    """A time on MySQL, whose plain DATETIME rounds to seconds."""


@compiles(ExactText, *MYSQL)
def _compile_text(column_type: ExactText, *_: Any, **__: Any) -> str:
    name = f"VARCHAR({column_type.length})" if column_type.length else "LONGTEXT"
    return f"{name} {EXACT}"


@compiles(Microseconds, *MYSQL)
def _compile_time(*_: Any, **__: Any) -> str:
    return "DATETIME(6)"


def text(indexed: int | None = None) -> TypeEngine[str]:
    """Return the type of a text. `indexed`: its most characters on MySQL, where an indexed column needs a length."""
    return Text().with_variant(ExactText(indexed), *MYSQL)


TIME: TypeEngine[datetime] = DateTime(timezone=True).with_variant(Microseconds(), *MYSQL)
