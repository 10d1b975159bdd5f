"""Turns rows and the output of commands into facts, which a later version must have too."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from tests.releases.in_process import command_line

Facts = Iterator[str]


def keys_of(value: Any, path: str = "") -> Facts:
    """The keys of a JSON value, which of them are not null, and the names of states."""
    if isinstance(value, list):
        for each in value:
            yield from keys_of(each, f"{value_name(each)}{path}")
    elif isinstance(value, dict):
        for key, each in value.items():
            yield f"key {path}{key}"
            if each is not None and not isinstance(each, (dict, list)):
                yield f"{path}{key} = {each!r}" if key == "state" else f"a value for {path}{key}"
                yield f"type of {path}{key}: {'a number' if type(each) in (int, float) else type(each).__name__}"
            yield from keys_of(each, f"{path}{key}.")


def value_name(value: Any) -> str:
    return f"{value['store']}:" if isinstance(value, dict) and "rows" in value else ""


def command_facts(line: str) -> Facts:
    code, output, errors = command_line([*shlex.split(line), "--json"])
    if code == 2:
        raise RuntimeError(errors)
    yield f"exit code {code}"
    for text in output.splitlines():
        yield from keys_of(json.loads(text))


def command_probes(lines: str) -> dict[str, Callable[[], Facts]]:
    probes: dict[str, Callable[[], Facts]] = {}
    for line in lines.splitlines():
        again = " (again)" if f"qstore {line} --json" in probes else ""
        probes[f"qstore {line} --json{again}"] = partial(command_facts, line)
    return probes
