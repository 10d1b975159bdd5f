"""The names of earlier releases that have a replacement. Each one works, and warns with a DeprecationWarning."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from importlib.resources import files
from typing import Any

from sqlalchemy import MetaData

from qstore.inspection import store_in_file
from qstore.naming import Naming

_NO_FILTER = "remove it from env.py, because qstore's tables need no filter"


def warn(old: str, advice: str) -> None:
    """Warn at the line that has called the caller of this function."""
    warnings.warn(f"{old} is deprecated: {advice}", DeprecationWarning, stacklevel=3)


def store_of(path: str, *, turso: bool = False) -> str | None:
    """Deprecated. The store of a native file, by its tables or else by its name. None if neither tells."""
    warn("migrate.store_of", "use qstore.open_view(path).stores")
    return store_in_file(path, turso=turso)


def version_location() -> str:
    """Deprecated. The directory of qstore's revisions, for `version_locations` in an application's Alembic."""
    warn("migrate.version_location", "call qstore.mount, and let `alembic revision --autogenerate` add the stores")
    return str(files("qstore.migrations") / "versions")


def include_name(metadata: MetaData, naming: Naming | None = None) -> Callable[[str | None, str, Any], bool]:  # noqa: ARG001  callers pass them
    """Deprecated. A filter for Alembic's `include_name` that accepts everything."""
    warn("autogenerate.include_name", _NO_FILTER)
    return _accept


def include_object(naming: Naming | None = None) -> Callable[[Any, str | None, str, bool, Any], bool]:  # noqa: ARG001  callers pass them
    """Deprecated. A filter for Alembic's `include_object` that accepts everything."""
    warn("autogenerate.include_object", _NO_FILTER)
    return _accept


def _accept(*_arguments: object, **_keywords: object) -> bool:
    return True
