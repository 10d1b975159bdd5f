"""The public names of a version, and whether calls that fit old parameters fit the new ones."""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import qstore
from tests.releases.in_process import new_directory

PUBLIC: dict[str, tuple[str, ...] | None] = {
    "qstore": None,
    "qstore.errors": None,
    "qstore.migrate": None,
    "qstore.models": None,
    "qstore.testing": None,
    "qstore.activity": None,
    "qstore.dashboard": None,
    "qstore.sentry": None,
    "qstore.steps": None,
    "qstore.tasks": None,
    "qstore.tracing": None,
    "qstore.contrib.dogpile": ("QstoreBackend",),
    "qstore.contrib.flask_caching": ("QstoreCache",),
    "qstore.contrib.limits": ("QstoreStorage",),
    "qstore.contrib.socketio": ("QstoreManager", "AsyncQstoreManager"),
    "qstore.autogenerate": ("include_name", "include_object"),
    "qstore.alembic_operations": (),  # generated revisions import it
}
"""The public modules, with their public names. None: all in `__all__`."""

CREATED_BY_QSTORE = (
    *("View", "Opening", "Task", "Sender", "AsgiDashboard", "WsgiDashboard"),
    *("Activity", "Browse", "Count", "Counts", "DeadLetters", "Matches", "Page"),
)
CREATED_BY_PROGRAMS = ("Naming", "Attempt", "Total", "Presence", "RunningMessage", "EndedCall", "Limit")
"""The only dataclasses whose constructors are public."""

PLUMBING = re.compile(
    r"(Worker\.all_settings|View\.places|[aA]ctivity\.sources|Naming\.mounted_\w+|\.type_annotation_map"
    r"|ActivityRepository\.(has_calls|require_calls|paused_and_cancelled)|[bB]rowse\.parked)$"
)
"""Members that the API page of 0.2.0 or 0.3.0 shows by accident. They are not public."""


def parameters_of(function: Any) -> list[list[Any]] | None:
    """Name, kind and default of each parameter. A wrapper with `**keywords` adds its own to those that it wraps."""
    try:
        found = list(inspect.signature(function).parameters.values())
        outer = inspect.signature(function, follow_wrapped=False).parameters.values()
    except (TypeError, ValueError):
        return None
    found += [each for each in outer if each.kind is each.VAR_KEYWORD and each not in found]

    def default(value: Any) -> Any:
        if value is inspect.Parameter.empty:
            return "required"
        return [value] if value is None or type(value) in (bool, int, float, str) else "object"

    return [[each.name, each.kind.name, default(each.default)] for each in found if each.name not in ("self", "cls")]


def members_of(cls: type) -> Iterator[tuple[str, Any]]:
    protocols = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__await__", "__iter__", "_repr_html_"}
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] == "qstore":
            for name in {
                *vars(base),
                *getattr(base, "__dataclass_fields__", ()),
                *vars(base).get("__annotations__", ()),
            }:
                if not name.startswith("_") or name in protocols:
                    yield name, getattr(cls, name, None)


def resolve(name: str) -> Any:
    module = max((each for each in PUBLIC if f"{name}.".startswith(f"{each}.")), key=len, default="qstore")
    return reduce(getattr, name.removeprefix(module).split(".")[1:] or ["__name__"], import_module(module))


def listed_members(site: Path) -> dict[str, list[str]]:
    """The classes of which the API page of a release lists only some members. The others are not public."""
    docs = site / "source" / "docs"
    text = "\n".join(page.read_text(encoding="utf-8") for page in (*docs.glob("api.md"), *docs.glob("api/*.md")))
    lists = re.findall(r"::: qstore\.([A-Z]\w+)\s+options:\s+members: \[(.+)]", text)
    return {name: members.split(", ") for name, members in lists}


def classes_of_views() -> dict[str, type]:
    """The classes that programs get from a view, since 0.2.0. Their members are public, but not their location."""
    with new_directory(), qstore.LocalQueueRepository.open("data/"), qstore.open_view("data") as view:
        [counts] = view.browse.counts()
        return {
            "view.activity": type(view.activity),
            "view.dead_letters()": type(view.dead_letters()),
            "view.browse": type(view.browse),
            "view.browse.counts()[0]": type(counts),
            "view.browse.counts()[0].dead": type(counts.dead),
            "view.browse.messages()": type(view.browse.messages("localqueue")),
            "view.browse.dead_matches()": type(view.browse.dead_matches("localqueue")),
        }


def names(site: Path, wanted: dict[str, Any]) -> dict[str, Any]:
    """Each public name with its parameters, or None. `wanted`: names of a release, also if they are aliases by now."""
    found: dict[str, Any] = {}
    listed, has_tasks = listed_members(site), hasattr(qstore, "Tasks")

    def add_members(owner: str, cls: type) -> None:
        for member, value in members_of(cls):
            is_plumbing = has_tasks and not wanted and PLUMBING.search(f"{owner}.{member}")
            if not is_plumbing and member in listed.get(cls.__name__, [member]):
                found[f"{owner}.{member}"] = parameters_of(value) if inspect.isroutine(value) else None

    for owner, cls in classes_of_views().items() if has_tasks else ():
        add_members(owner, cls)
    for module_name, chosen in PUBLIC.items():
        path = site.joinpath(*module_name.split("."))
        if not path.is_dir() and not path.with_suffix(".py").exists():
            continue
        module = import_module(module_name)
        found[module_name] = None
        for name in getattr(module, "__all__", ()) if chosen is None else chosen:
            if not hasattr(module, name):
                continue
            value = getattr(module, name)
            is_ours = str(getattr(value, "__module__", "")).partition(".")[0] == "qstore"
            is_result = dataclasses.is_dataclass(value) and name not in CREATED_BY_PROGRAMS
            is_called = is_ours and callable(value) and not is_result and name not in CREATED_BY_QSTORE
            found[f"{module_name}.{name}"] = parameters_of(value) if is_called else None
            if is_ours and isinstance(value, type):
                add_members(f"{module_name}.{name}", value)
                for base in value.__mro__[1:] if issubclass(value, Exception) else ():
                    found[f"{module_name}.{name} as a subclass of {base.__name__}"] = None
    for name in (name for name in wanted.keys() - found.keys() if " " not in name and name.startswith("qstore")):
        with suppress(ImportError, AttributeError):
            found[name] = parameters_of(resolve(name))
    return found | {f"the entry point {each.name}": None for each in distribution("qstore").entry_points}


def differences(before: list[list[Any]], now: list[list[Any]] | None) -> Iterator[str]:
    """Why a call that fits the first parameters may not fit the second ones."""
    if now is None:
        yield "it cannot be called"
        return
    by_name, kinds = {name: (kind, default) for name, kind, default in now}, {kind for _, kind, _ in now}
    positional = [name for name, kind, _ in now if kind.startswith("POSITIONAL")]
    old_names = [name for name, _, _ in before]
    for place, (name, kind, default) in enumerate(before):
        if kind.startswith("VAR"):
            if kind not in kinds:
                yield f"it no longer takes *{name}"
            continue
        has_moved = place >= len(positional) or (positional[place] != name and positional[place] in old_names)
        if has_moved and kind.startswith("POSITIONAL") and "VAR_POSITIONAL" not in kinds:
            yield f"{name} is no longer at position {place + 1}"
        if name not in by_name or by_name[name][0] == "POSITIONAL_ONLY":
            if kind != "POSITIONAL_ONLY" and "VAR_KEYWORD" not in kinds:  # `calls` tries those that ** may take
                yield f"the keyword {name} is gone"
        elif default != "required" and by_name[name][1] == "required":
            yield f"{name} is now required"
        elif isinstance(default, list) and by_name[name][1] not in (default, [None], "object"):
            yield f"the default of {name} was {default[0]!r} and is {by_name[name][1][0]!r}"
    old_positional = sum(kind.startswith("POSITIONAL") for _, kind, _ in before)
    for name, kind, default in now:
        is_new = name not in old_names and name not in positional[:old_positional]
        if is_new and default == "required" and not kind.startswith("VAR"):
            yield f"the new parameter {name} is required"
