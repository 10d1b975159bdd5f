"""Call functions that are not methods of a repository with values of any type."""

import asyncio
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData

import qstore
from qstore import Naming, QstoreError, migrate
from qstore.errors import short_repr
from qstore.transfer import copy
from tests.contract.unusual_values import FLAGS, UNUSUAL_VALUES, has_bool, with_numpy
from tests.support.twins import KINDS

FUNCTIONS: dict[tuple[str, str], Callable[[Any, Engine, Path], Any]] = {
    **{
        ("open", parameter): lambda v, _, directory, parameter=parameter: [
            kind.open(**{name: directory / store, parameter: v}).close()
            for store, kind in KINDS.items()
            if parameter
            in (name := next(iter(inspect.signature(kind.open).parameters)), *inspect.signature(kind.open).parameters)
        ]
        for parameter in (
            "target",
            "target",
            "event_type",
            "create",
            "clock",
            "durability",
            "portable",
            "fair",
        )
    },
    **{
        ("__init__", parameter): lambda v, engine, _, parameter=parameter: [
            kind(**{"bind": engine, parameter: v})
            for kind in KINDS.values()
            if parameter in inspect.signature(kind).parameters
        ]
        for parameter in ("bind", "event_type", "naming", "clock", "portable")
    },
    **{
        ("open_engine", parameter): lambda v, _, directory, parameter=parameter: qstore.open_engine(
            **{"target": directory / "a.sqlite", parameter: v}
        ).dispose()
        for parameter in ("target", "read_only", "durability")
    },
    ("open_async_engine", "target"): lambda v, _, __: asyncio.run(qstore.open_async_engine(v).dispose()),
    ("open_async_engine", "read_only"): lambda v, _, directory: asyncio.run(
        qstore.open_async_engine(directory / "a.sqlite", read_only=v).dispose()
    ),
    ("open_async_engine", "durability"): lambda v, _, directory: asyncio.run(
        qstore.open_async_engine(directory / "a.sqlite", durability=v).dispose()
    ),
    ("checkpoint", "engine"): lambda v, _, __: qstore.checkpoint(v),
    ("log_size", "engine"): lambda v, _, __: qstore.log_size(v),
    ("write_session", "bind"): lambda v, _, __: qstore.write_session(v).__enter__(),
    ("async_write_session", "bind"): lambda v, _, __: asyncio.run(qstore.async_write_session(v).__aenter__()),
    ("mount", "base"): lambda v, _, __: qstore.mount(v),
    ("mount", "prefix"): lambda v, _, __: qstore.mount(MetaData(), prefix=v),
    ("mount", "schema"): lambda v, _, __: qstore.mount(MetaData(), schema=v),
    ("mount", "stores"): lambda v, _, __: qstore.mount(MetaData(), stores=v),
    ("Naming", "prefix"): lambda v, _, __: Naming(v),
    ("Naming", "schema"): lambda v, _, __: Naming("a_", v),
    **{
        (name, parameter): lambda v, engine, _, name=name, parameter=parameter: getattr(migrate, name)(
            **{"bind": engine, parameter: v}
        )
        for name in ("upgrade", "downgrade", "current", "check", "repair", "stamp")
        for parameter in inspect.signature(getattr(migrate, name)).parameters
    },
    **{
        (name, "bind"): lambda v, _, __, name=name: asyncio.run(getattr(migrate, name)(v))
        for name in migrate.__all__
        if name.endswith("_async")
    },
    ("sql", "dialect"): lambda v, _, __: migrate.sql(v, naming=Naming("a_")),
    ("sql", "naming"): lambda v, _, __: migrate.sql(naming=v),
    ("sql", "stores"): lambda v, _, __: migrate.sql(naming=Naming("a_"), stores=v),
    ("copy", "source"): lambda v, _, directory: copy(v, directory / "copy"),
    ("copy", "target"): lambda v, _, directory: copy(directory / "localkv", v),
}


@pytest.mark.slow  # calls each function with every kind of value
@pytest.mark.parametrize("call", FUNCTIONS, ids=" ".join)
def test_a_function_accepts_any_value_or_raises_a_qstore_error(
    call: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    engine = qstore.open_engine(tmp_path / "localkv.sqlite")
    migrate.upgrade(engine)
    try:
        for value in with_numpy(UNUSUAL_VALUES):
            if call[1] in FLAGS and not has_bool(value):
                continue
            try:
                FUNCTIONS[call](value, engine, tmp_path)
            except QstoreError:
                continue
            except Exception as error:
                error.add_note(f"{call} {short_repr(value)}")
                raise
    finally:
        engine.dispose()
