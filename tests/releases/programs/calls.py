"""Calls that pass every argument by the name that it had in a release."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import sqlalchemy as sa

import qstore
from qstore import migrate
from tests.releases.in_process import error_of, new_directory
from tests.releases.programs.names import resolve
from tests.releases.programs.pauses import call_pauses
from tests.releases.programs.tasks import call_tasks
from tests.releases.programs.undos import call_undos
from tests.releases.programs.workflows import call_workflows

DAY = 86_400


class Caller:
    """Calls a function with all arguments by the names, and with the defaults, that they had in the release."""

    def __init__(self, release: dict[str, Any]) -> None:
        self.release, self.loop = release, asyncio.new_event_loop()
        self.errors: dict[str, str | None] = {}

    def __call__(self, name: str, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """If the call fails, note this, and repeat it with positional arguments so that the next calls can be tried."""
        parameters = [each for each in self.release[name] if not each[1].startswith("VAR")]
        defaults = {each: default[0] for each, _, default in parameters if isinstance(default, list)}
        named = {each: value for (each, _, _), value in zip(parameters, arguments, strict=False)}
        try:
            result = self.wait(function(**{**defaults, **named, **keywords}))
        except TypeError as error:
            self.errors[name] = f"TypeError: {error}"
            return self.wait(function(*arguments, **keywords))
        self.errors.setdefault(name, None)
        return result

    def wait(self, result: Any) -> Any:
        async def awaited() -> Any:
            return await result

        return self.loop.run_until_complete(awaited()) if inspect.isawaitable(result) else result

    def method(self, instance: Any, name: str, *arguments: Any, **keywords: Any) -> Any:
        """Does nothing if the release did not have the method."""
        cls = instance if isinstance(instance, type) else type(instance)
        if (full_name := f"qstore.{cls.__name__}.{name}") not in self.release:
            return None
        return self(full_name, getattr(instance, name), *arguments, **keywords)


def call_repositories(caller: Caller, twin: str) -> None:
    call, event = caller.method, qstore.Event(kind="test")
    os.mkdir(data := f"data{twin}")
    transport = call(getattr(qstore, f"{twin}TransportRepository"), "open", data)
    call(transport, "publish", "a", event)
    call(transport, "publish_many", [(group, event) for group in "bcdefg"])
    call(transport, "ack", call(transport, "extend", call(transport, "claim", "worker", DAY), DAY))
    call(transport, "ack_many", [call(transport, "claim", "worker", DAY)])
    for name in ("nack", "give_back", "dead_letter"):
        call(transport, name, call(transport, "claim", "worker", DAY))
    call(transport, "claim_many", "worker", 2)

    queue = call(getattr(qstore, f"{twin}LocalQueueRepository"), "open", data)
    call(queue, "send", "text")
    call(queue, "send_many", list("abcdef"))
    messages = call(queue, "receive", 7)
    for name, message in zip(("ack", "nack", "extend", "dead_letter"), messages, strict=False):
        call(queue, name, message.receipt_handle)
    call(queue, "ack_many", [messages[5].receipt_handle])
    call(queue, "give_back", messages[6])
    call(queue, "purge")
    for repository in (transport, queue):
        for name, *arguments in (("redrive",), ("delete_dead_letters",), ("release", 1), ("delete", 1)):
            call(repository, name, *arguments)

    kv = call(getattr(qstore, f"{twin}LocalKvRepository"), "open", data)
    call(kv, "put", "key", b"1")
    call(kv, "put_many", {"other": b"2"})
    call(kv, "get_many", ["key"])
    for name in ("get", "exists", "scan_prefix", "iter_prefix", "increment", "delete"):
        call(kv, name, "key")
    call(kv, "purge_expired")
    for repository in (transport, queue, kv):
        call(repository, "close")


def call_functions(caller: Caller) -> None:
    def call(name: str, *arguments: Any, **keywords: Any) -> Any:
        return caller(f"qstore.{name}", resolve(f"qstore.{name}"), *arguments, **keywords)

    engine, stores = call("open_engine", "shop.sqlite"), call("mount", sa.MetaData())
    for suffix in ("_async", ""):
        for name in ("downgrade", "upgrade", "current", "check", "repair", "stamp"):
            call(f"migrate.{name}{suffix}", engine, naming=stores.naming)
    call("migrate.sql", naming=call("Naming", "jobs_"))
    for store in stores.stores:
        caller.method(stores, store, engine)
    for name in ("TransportRepository", "LocalKvRepository", "LocalQueueRepository"):
        call(name, engine, naming=stores.naming)
    for name in ("checkpoint", "log_size"):
        call(name, engine)
    with call("write_session", engine):
        pass
    caller.wait(call("open_async_engine", "shop.sqlite").dispose())
    call("doctor", "shop.sqlite")
    with call("open_view", "shop.sqlite") as view:
        for name in ("messages", "groups", "queue", "keys", "summary"):
            caller.method(view, name)
        caller.method(view, "peek", "messages")
        caller.method(view, "explain", "a group")
    migrate.downgrade(engine, naming=stores.naming)
    engine.dispose()


def calls(release: dict[str, Any]) -> dict[str, str | None]:
    caller = Caller(release)
    parts = {
        "the repositories": partial(call_repositories, caller, ""),
        "the async repositories": partial(call_repositories, caller, "Async"),
        "the functions": partial(call_functions, caller),
    }
    if "qstore.Limit" in release:
        parts |= {f"the {twin}tasks": partial(call_tasks, caller, is_async=bool(twin)) for twin in ("", "async ")}
    if "qstore.Middleware" in release:
        for twin in ("", "async "):
            parts[f"the {twin}workflows"] = partial(call_workflows, caller, is_async=bool(twin))
    if "qstore.ScheduleStatus" in release:
        for twin in ("", "async "):
            parts[f"the {twin}undos"] = partial(call_undos, caller, is_async=bool(twin))
    if "qstore.Tasks.pause_schedule" in release:
        for twin in ("", "async "):
            parts[f"the {twin}pauses"] = partial(call_pauses, caller, is_async=bool(twin))
    for name, function in parts.items():
        with new_directory():
            caller.errors[name] = error_of(function)
    return caller.errors
