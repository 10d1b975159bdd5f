"""Refuses to transfer calls to a database on which tasks do not run."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress

from qstore.backends.backend import runs_workers
from qstore.backends.urls import Target, is_directory, of_file
from qstore.discovery.search import display_target
from qstore.errors import BackendUnsupported
from qstore.stores import LOCALKV
from qstore.transfer.contents import Content, Line, Source


def refuse_calls(source: Source, target: Target) -> None:
    """Raise BackendUnsupported if the source has calls, and nothing could run them in the target."""
    if is_directory(target) or runs_workers(of_file(target).get_backend_name()):
        return
    with source() as (stores, lines):
        found = next((name for name, each in stores.items() if each.calls), None)
        named = _queues_of_tasks(stores)
        if found is None and named:
            found = next((line.store for line in lines if line.store in named and _is_call(line)), None)
    if found is not None:
        raise BackendUnsupported(
            f"{display_target(target)}: cannot take the calls of the queue {found}, because tasks run only on SQLite"
            " and PostgreSQL. Nothing was written. To transfer only another queue, pass queue=, or --queue"
        )


def _queues_of_tasks(stores: Mapping[str, Content]) -> set[str]:
    """Return the queues that can be mounted as `Tasks` does it: by name, and beside a localkv."""
    with_keys = {each.prefix for each in stores.values() if each.store == LOCALKV.name}
    named = {name: each for name, each in stores.items() if each.queue and each.prefix and not each.without_tasks}
    is_alone = len(stores) == 1  # `queue=` has left the localkv out
    return {name for name, each in named.items() if is_alone or each.prefix in with_keys}


def _is_call(line: Line) -> bool:
    """Whether a payload has the fields of a call. In a transport, only `sent_at` tells a call from another event."""
    column, fields = ("event", {"kind", "sent_at"}) if "event" in line.row else ("payload_data", {"kind", "data"})
    with suppress(TypeError, ValueError, RecursionError):
        payload = json.loads(line.row.get(column, ""))
        return isinstance(payload, dict) and payload.keys() >= fields
    return False
