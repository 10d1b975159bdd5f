"""Simulates a release of another package in which a private name has changed."""

import sys
from importlib import import_module
from types import CodeType, FunctionType

import pytest

from qstore.compat import alembic, psycopg, pymysql, sqlalchemy

CHECKS = (
    alembic._check_plan_option,
    psycopg.cursor_parts,
    pymysql.can_end_read_timeout,
    sqlalchemy._can_guard_pool_entries,
    sqlalchemy.check_atomic_sessions,
)
"""The functions that ask for a name only once."""


@pytest.fixture(autouse=True)
def checks_run_again():
    forget_checks()
    yield
    forget_checks()


@pytest.fixture
def rename(monkeypatch):
    """Return a function that renames a name in a module and in its loaded submodules, until the test ends.

    The package goes on working with the new name. Objects that already have the attribute keep the old name, so call
    the function first.
    """

    def rename(package, name):
        import_module(package)
        for module_name, module in list(sys.modules.items()):
            if f"{module_name}.".startswith(f"{package}."):
                rename_in(module, name, module_name)
        forget_checks()

    def rename_in(owner, name, module_name):
        for key, value in list(vars(owner).items()):
            is_class = isinstance(value, type) and value.__module__ == module_name
            if is_class and value.__qualname__.endswith(key) and value is not owner:
                rename_in(value, name, module_name)
            for function in functions_in(value):
                is_own = function.__globals__.get("__name__") == module_name
                if is_own and (code := renamed(function.__code__, name)) != function.__code__:
                    monkeypatch.setattr(function, "__code__", code)
            if key == name:
                monkeypatch.setattr(owner, renamed(name, name), value, raising=False)
                monkeypatch.delattr(owner, name)

    return rename


def forget_checks():
    for check in CHECKS:
        check.cache_clear()


def functions_in(value):
    """Yield the functions of an attribute of a module or class, also those inside properties and decorators."""
    if isinstance(value, FunctionType):
        yield value
        parts = [vars(value).get("__wrapped__")]
    elif isinstance(value, (classmethod, staticmethod)):
        parts = [value.__func__]
    elif hasattr(type(value), "__get__"):
        parts = [getattr(value, accessor, None) for accessor in ("fget", "fset")]
    else:
        parts = []
    for part in parts:
        yield from functions_in(part)


def renamed(value, name):
    """Return a code object, or one of its constants, with another name in place of this one."""
    if isinstance(value, CodeType):
        fields = "co_name", "co_names", "co_varnames", "co_cellvars", "co_freevars", "co_consts"
        return value.replace(**{field: renamed(getattr(value, field), name) for field in fields})
    if isinstance(value, tuple):
        return tuple(renamed(part, name) for part in value)
    return f"{name}_renamed" if isinstance(value, str) and value == name else value
