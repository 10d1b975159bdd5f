"""Parameters with the markers that select tests. `tests/README.md` explains the markers."""

from collections.abc import Iterable
from typing import Any

import pytest

_Parameter = type(pytest.param())


def marked(value: Any, *marks: pytest.MarkDecorator) -> Any:
    """Add markers to a value, or to a `pytest.param`."""
    parameter: Any = value if isinstance(value, _Parameter) else pytest.param(value)
    return pytest.param(*parameter.values, marks=[*parameter.marks, *marks], id=parameter.id)


def slow(value: Any) -> Any:
    return marked(value, pytest.mark.slow)


def exhaustive(value: Any) -> Any:
    return marked(value, pytest.mark.exhaustive)


def exhaustive_except(chosen: Iterable[Any], values: Iterable[Any]) -> list[Any]:
    """Return all values as parameters, of which CI runs the chosen ones."""
    values, chosen = list(values), list(chosen)
    assert all(value in values for value in chosen), chosen
    return [value if value in chosen else exhaustive(value) for value in values]


def on_postgresql(value: Any) -> Any:
    """Mark a parameter that repeats a test on PostgreSQL."""
    return marked(value, pytest.mark.postgresql, pytest.mark.slow)


def on_mysql(value: Any) -> Any:
    """Mark a parameter that repeats a test on MySQL or MariaDB."""
    return marked(value, pytest.mark.mysql, pytest.mark.slow)


POSTGRESQL = on_postgresql("postgresql")
MYSQL = on_mysql("mysql")
