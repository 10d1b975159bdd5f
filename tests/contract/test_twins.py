"""The async repositories have the same methods and arguments as the sync ones."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from typing import Any, get_overloads

import pytest

import qstore
from qstore import migrate
from tests.support.backends import TWINS

ENTERED = {"__enter__": "__aenter__", "__exit__": "__aexit__"}
NOT_COROUTINES = {"__init__", "open", "iter_prefix", "within", "name", "activity", "typed", "lock", "topic", "cache"}
"""Names that are not coroutines. `open` and `iter_prefix` return an object for `async with` and `async for`."""

each_pair = pytest.mark.parametrize(("sync", "twin"), TWINS.items(), ids=[kind.__name__ for kind in TWINS])


def _public_names(kind: type) -> list[str]:
    """Return the public names of a class and its bases, in order."""
    return [
        name
        for each in inspect.getmro(kind)
        if each.__module__.startswith("qstore.")
        for name in vars(each)
        if not name.startswith("_") or name in {"__init__", "__repr__", *ENTERED, *ENTERED.values()}
    ]


def _signature(function: Callable[..., Any], *otherwise: tuple[str, str]) -> list[tuple[Any, ...]]:
    """Return the arguments (name, kind, default, annotation) and the return type. Replaces some of the types."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    said: list[tuple[Any, ...]] = [
        (each.name, each.kind, each.default, str(each.annotation)) for each in signature.parameters.values()
    ]
    said.append(("return", str(signature.return_annotation)))
    for expression, other in otherwise:
        said = [(*rest, re.sub(expression, other, annotation)) for *rest, annotation in said]
    return said


@each_pair
def test_an_async_repository_has_the_same_methods_in_the_same_order(sync: type, twin: type) -> None:
    assert [ENTERED.get(name, name) for name in _public_names(sync)] == _public_names(twin)
    assert twin.__name__ == f"Async{sync.__name__}"
    assert twin.__name__ in qstore.__all__


@each_pair
def test_an_async_method_has_the_same_arguments_and_return_type(sync: type, twin: type) -> None:
    for name in set(_public_names(sync)):
        if isinstance(getattr(sync, name), property):
            returned = _signature(getattr(sync, name).fget, (r"^(\w+Repository)", r"Async\1"))
            assert returned == _signature(getattr(twin, name).fget), name
            continue
        otherwise = [(r"\bBind\b", "AsyncBind"), (r"\bIterator\b", "AsyncIterator")]
        otherwise.append((r"\bCallerTransaction\b", "AsyncBind"))
        if name in {"typed", "lock", "topic", "cache"}:
            otherwise.append((r"^(TypedKeys|TypedCache|Lock|Topic|LocalQueueRepository)\b", r"Async\1"))
        if name == "open":
            otherwise.append((r"^Self$", "Opening[Self]"))
        assert _signature(getattr(sync, name), *otherwise) == _signature(getattr(twin, ENTERED.get(name, name))), name


@each_pair
def test_methods_of_an_async_repository_are_coroutines(sync: type, twin: type) -> None:
    for name in set(_public_names(twin)) - {"__repr__"}:
        assert inspect.iscoroutinefunction(getattr(twin, name)) is (name not in NOT_COROUTINES), name
    for name in set(_public_names(sync)):
        assert isinstance(inspect.getattr_static(sync, name), classmethod) is (name == "open"), name
        twins = inspect.getattr_static(twin, ENTERED.get(name, name))
        assert isinstance(twins, classmethod) is (name == "open"), name


@each_pair
def test_an_async_method_has_the_docstring_of_the_sync_one_or_refers_to_it(sync: type, twin: type) -> None:
    assert f"`{sync.__name__}`" in (inspect.getdoc(twin) or "")
    for name in set(_public_names(sync)) - {"__repr__", *ENTERED}:
        assert vars(sync).get(name, getattr(sync, name)).__doc__, name
        said = vars(twin).get(name, getattr(twin, name)).__doc__
        assert said, name
        is_same = said == getattr(sync, name).__doc__
        assert is_same or f"`{sync.__name__}.{name}`" in said or name in {"__init__", "close", "within"}, name


def _migrate_function(name: str) -> Any:
    return getattr(migrate, name)


BOUND = [
    name
    for name in migrate.__all__
    if inspect.isfunction(_migrate_function(name)) and "bind" in inspect.signature(_migrate_function(name)).parameters
]


def test_each_migration_function_with_a_bind_has_an_async_version() -> None:
    sync = [name for name in migrate.__all__ if f"{name}_async" in migrate.__all__]
    assert sorted(BOUND) == sorted([*sync, *(f"{name}_async" for name in sync)])
    assert sync == ["check", "current", "downgrade", "repair", "stamp", "upgrade"]


@pytest.mark.parametrize("name", [name for name in BOUND if not name.endswith("_async")])
def test_an_async_migration_function_has_the_same_arguments_and_return_type(name: str) -> None:
    sync, twin = _migrate_function(name), _migrate_function(f"{name}_async")
    bind, *others = inspect.signature(sync).parameters.values()
    expected = inspect.signature(sync).replace(parameters=[bind.replace(annotation="AsyncBind | Engine"), *others])
    assert inspect.signature(twin) == expected
    assert inspect.iscoroutinefunction(twin)
    assert sync.__doc__
    assert f"`{name}`" in twin.__doc__


@pytest.mark.parametrize(
    ("sync", "twin"),
    [(qstore.open_engine, qstore.open_async_engine), (qstore.write_session, qstore.async_write_session)],
    ids=["open_engine", "write_session"],
)
def test_async_engine_and_session_functions_have_the_same_arguments(
    sync: Callable[..., Any], twin: Callable[..., Any]
) -> None:
    otherwise = [(r"\b(Engine|Session|Iterator)\b", r"Async\1"), (r"\b(sessionmaker|scoped_session)\b", r"async_\1")]
    aliases = [
        ("AsyncSessionBind", "AsyncEngine | async_sessionmaker[Any] | AsyncSession | async_scoped_session[Any]"),
        ("OpenAsyncSession", "AsyncSession"),
    ]
    assert _signature(sync, *otherwise) == _signature(twin, *aliases)
    assert sync.__doc__
    assert f"`{sync.__name__}`" in (twin.__doc__ or "")
    assert twin.__name__ in qstore.__all__


def test_mounted_stores_accept_the_same_arguments_for_sync_and_async_binds() -> None:
    """Compares the overloads that a type checker sees.

    The sync binds come first, then the async ones in the same order.
    """
    for name in ("transport", "localkv", "localqueue", "activity"):
        overloads = get_overloads(getattr(qstore.MountedStores, name))
        half = len(overloads) // 2
        assert half
        for sync, twin in zip(overloads[:half], overloads[half:], strict=True):
            otherwise = [(r"\bBind\b", "AsyncBind"), (r"^(\w+Repository)", r"Async\1")]
            assert _signature(sync, *otherwise) == _signature(twin)
