"""Every command, argument and option of the command line."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from enum import EnumType
from importlib import import_module
from typing import Any, get_args, get_type_hints

import typer.main


def program() -> Any:
    return typer.main.get_command(import_module("qstore.cli").app)


def choices(annotation: Any) -> Iterator[str]:
    if isinstance(annotation, EnumType):
        members: Iterable[Any] = annotation
        yield from (each.value for each in members)
    for part in get_args(annotation):
        yield from [part] if isinstance(part, str) else choices(part)


def command_lines(command: Any, words: tuple[str, ...] = ()) -> Iterator[list[list[str]]]:
    """For each command, the shortest valid arguments, and then these with each other argument, option and choice."""
    if hasattr(command, "commands"):
        for name, each in command.commands.items():
            yield from command_lines(each, (*words, name))
        return

    def values(parameter: Any) -> list[str]:
        hints = get_type_hints(inspect.unwrap(command.callback))  # they lack the options that a decorator adds
        return list(choices(hints.get(parameter.name))) or ["1"]

    arguments = [each for each in command.params if each.param_type_name == "argument"]
    required = [values(each)[0] for each in arguments if each.required]
    options = [each for each in command.params if each.param_type_name == "option" and not each.hidden]
    required += [word for each in options if each.required for word in (each.opts[0], values(each)[0])]
    yield [[*words], required]
    for place, argument in enumerate(arguments):
        for value in () if argument.required else values(argument):
            yield [[*words], [*(values(each)[0] for each in arguments[:place]), value]]
    for option in options:
        for flag in (*option.opts, *option.secondary_opts):
            for given in [[]] if option.is_flag else [[each] for each in values(option)]:
                yield [[*words], [*required, flag, *given]]


def default_facts(command: Any, words: str = "qstore") -> Iterator[str]:
    for name, each in getattr(command, "commands", {}).items():
        yield from default_facts(each, f"{words} {name}")
    for option in command.params:
        if option.param_type_name == "option" and not option.hidden and type(option.default) in (int, float, str):
            default = option.default if isinstance(option.default, str) else float(option.default)
            yield from (f"{words} {flag} has the default {default!r}" for flag in option.opts)


def parse(root: Any, words: list[str], arguments: list[str]) -> None:
    for word in words:
        root = root.commands[word]
    root.make_context(words[-1], [*arguments])
