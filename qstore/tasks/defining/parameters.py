"""The parameters of a task: converts the arguments of a call to JSON, and back."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable, Mapping
from functools import cached_property
from types import SimpleNamespace
from typing import Any, get_origin, get_type_hints

from pydantic import PydanticUserError, TypeAdapter, ValidationError
from sqlalchemy import inspect as inspect_orm
from sqlalchemy.orm import InstanceState

from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.serialization import dump_typed
from qstore.serialization.comparison import equal
from qstore.serialization.decoding import problems, read

UNRESOLVED = (NameError, AttributeError, TypeError, SyntaxError)
"""What the evaluation of an annotation can raise."""

SESSIONS = {False: ("Session", "scoped_session"), True: ("AsyncSession", "async_scoped_session")}
"""SQLAlchemy's classes for a sync and an async function. The async ones can be imported only with the extra."""


class Parameters:
    """Reads annotations only when they are needed, so they can name classes that the module defines later."""

    def __init__(self, function: Callable[..., Any]) -> None:
        inner = inspect.unwrap(function)
        if not inspect.isfunction(inner) or inner.__qualname__.split(".")[-2:-1] not in ([], ["<locals>"]):
            raise InvalidType.of("function", function, "a function, and no method or class. Call it from a function")
        if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
            raise InvalidType(
                "function", f"expected a function, found a generator: remove `yield` from {inner.__name__}"
            )
        self._name, self._globals = inner.__name__, inner.__globals__
        self._is_async = inspect.iscoroutinefunction(inner)
        self.all = _signature(function).parameters
        for each in self.all.values():
            if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
                raise InvalidInput("function", f"expected named parameters in {self._name}, found {each}")
        self._adapters: dict[str, TypeAdapter[Any]] = {}
        self.begins_with_session()  # refuses a session of the wrong kind

    def begins_with_session(self) -> bool:
        """Whether the first parameter is for a session, as far as its annotation can be resolved by now."""
        first = next(iter(self.all.values()), None)
        if first is None or first.kind is first.KEYWORD_ONLY:
            return False
        if first.annotation is first.empty:
            return first.name == "session"
        try:
            kind = self._annotation(first.name, include_extras=False)
        except UNRESOLVED:  # it is imported only for type checkers
            text = str(getattr(first.annotation, "__forward_arg__", first.annotation)).strip("'\"]")
            return first.name == "session" or text.endswith("Session")
        kind = get_origin(kind) or kind
        names = {each.__name__ for each in getattr(kind, "__mro__", ()) if each.__module__.startswith("sqlalchemy.")}
        if not names.isdisjoint(SESSIONS[not self._is_async]):
            expected, advice = ("an AsyncSession", "remove") if self._is_async else ("a Session", "add")
            found = f"found {kind.__name__}. Change the annotation, or {advice} `async`"
            raise InvalidType(first.name, f"expected {expected} in {self._name}, {found}")
        return not names.isdisjoint(SESSIONS[self._is_async])

    @cached_property
    def takes_session(self) -> bool:
        """Whether the function gets the worker's session."""
        return self.begins_with_session()

    @cached_property
    def _sent(self) -> inspect.Signature:
        """The parameters whose arguments are in the message."""
        return inspect.Signature(list(self.all.values())[self.takes_session :])

    def named(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name."""
        try:
            return self._sent.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise InvalidType("arguments", f"{self._expected()}: {error}") from error

    def encode(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the JSON values of arguments. InvalidInput if one would not arrive as it is."""
        self._check_names(arguments)
        return {name: json.loads(self._dump(name, value)) for name, value in arguments.items()}

    def decode(self, data: Any) -> dict[str, Any]:
        """Return the arguments that were sent. InvalidInput if they do not fit the function."""
        self._check_names(data)
        arguments = {}
        for name, value in data.items():
            try:
                arguments[name] = read(json.dumps(value), self._adapter(name))
            except ValidationError as error:
                raise InvalidInput(name, problems(error)) from error
        return arguments

    def for_call(self, session: Any, arguments: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and the keyword arguments for the function."""
        kwargs, parameters = dict(arguments), self._sent.parameters.values()
        args = [kwargs.pop(each.name, each.default) for each in parameters if each.kind is each.POSITIONAL_ONLY]
        return [session, *args] if self.takes_session else args, kwargs

    def _check_names(self, arguments: object) -> None:
        if not isinstance(arguments, Mapping):
            raise InvalidType("arguments", f"{self._expected()} in a dict, found a {type(arguments).__name__}")
        parameters = self._sent.parameters
        for name in arguments:
            if name not in parameters:
                raise InvalidType("arguments", f"{self._expected()}, found the unknown argument {short_repr(name)}")
        for name, each in parameters.items():
            if name not in arguments and each.default is each.empty:
                raise InvalidType("arguments", f"{self._expected()}, but {name} is missing")

    def _expected(self) -> str:
        return f"expected the arguments of {self._name}({', '.join(self._sent.parameters)})"

    def _dump(self, name: str, value: Any) -> str:
        if (found := _orm_object(value)) is not None:
            raise InvalidType(name, f"expected a value, found the ORM object {type(found).__name__}. Pass its id")
        adapter = self._adapter(name)
        try:
            checked = adapter.validate_python(value)
        except ValidationError as error:
            raise InvalidType(name, f"expected a value of the type that {self._name} has: {problems(error)}") from error
        if equal(value, checked):
            return dump_typed(name, checked, adapter)
        if type(checked) is not type(value):
            expected, found = type(checked).__name__, type(value).__name__
            raise InvalidType(name, f"expected {expected}, as {self._name} has it, found {found}. Convert it first")
        return dump_typed(name, value, adapter)  # it names the part that differs

    def _adapter(self, name: str) -> TypeAdapter[Any]:
        if name not in self._adapters:
            try:
                self._adapters[name] = TypeAdapter(self._annotation(name, include_extras=True))
            except PydanticUserError as error:  # it is a TypeError
                found = short_repr(self.all[name].annotation)
                raise InvalidType(
                    name, f"expected a type that pydantic knows in {self._name}, found {found}"
                ) from error
            except UNRESOLVED as error:
                advice = "Import or define the type at the top level of its module, and not under TYPE_CHECKING"
                raise InvalidInput(name, f"its type in {self._name} cannot be resolved: {error}. {advice}") from error
        return self._adapters[name]

    def _annotation(self, name: str, *, include_extras: bool) -> Any:
        if (annotation := self.all[name].annotation) is inspect.Parameter.empty:
            return Any
        holder = SimpleNamespace(__annotations__={name: annotation})
        return get_type_hints(holder, self._globals, include_extras=include_extras)[name]


def _orm_object(value: Any, depth: int = 3) -> object:
    """Return an object of a mapped class that is this value or in it, or None."""
    if isinstance(value, (dict, list, tuple, set)):
        parts = (value.values() if isinstance(value, dict) else value) if depth else ()
        return next((found for part in parts if (found := _orm_object(part, depth - 1)) is not None), None)
    is_plain = isinstance(value, (str, int, float))
    return value if not is_plain and isinstance(inspect_orm(value, raiseerr=False), InstanceState) else None


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    if sys.version_info >= (3, 14):  # the annotations can name types that are imported only for type checkers
        from annotationlib import Format  # noqa: PLC0415  it is new in this version

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
