"""Lets a package import its names and modules at their first use.

Python's import locks make this safe for threads, as long as no `__init__.py` that is loaded later imports a module of
its own package that other packages import too. A thread locks such a module before its package, and could deadlock.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from importlib import import_module
from importlib.util import find_spec
from pkgutil import iter_modules

_SOURCES: dict[str, dict[str, str]] = {}
"""For each package, the module that has each of its names."""


def load_on_use(
    package: str, names: Mapping[str, Collection[str]] | None = None, *, modules: Collection[str] | None = None
) -> None:
    """Give a package a `__getattr__` and a `__dir__`. Type checkers see neither, and still report a misspelled name.

    Args:
        package: The `__name__` of the package.
        names: The names that the package exports, by the module that has them.
        modules: The modules of the package that are its attributes without an import. By default, all.
    """
    attributes = vars(sys.modules[package])
    sources = {name: module for module, exported in (names or {}).items() for name in exported}
    _SOURCES[package] = sources

    def is_module(name: str) -> bool:
        if modules is not None:
            return name in modules
        return name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}") is not None

    def get(name: str) -> object:
        if name in sources:
            attributes[name] = _definition(sources[name], name)
            return attributes[name]
        if is_module(name):
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    def list_names() -> list[str]:
        found = [each.name for each in iter_modules(attributes["__path__"]) if is_module(each.name)]
        return sorted({*attributes, *sources, *found})

    attributes["__getattr__"] = get
    attributes["__dir__"] = list_names


def _definition(module: str, name: str) -> object:
    """Return an object from the module that defines it. In a package that exports it, a test can have patched it."""
    imported = import_module(module)
    if source := _SOURCES.get(module, {}).get(name):
        return _definition(source, name)
    return getattr(imported, name)
