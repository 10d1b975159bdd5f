"""Stores the error of a step as JSON, and builds it again for a replay. Nothing is imported, and no `__init__` runs."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, Never

from pydantic import ValidationError
from pydantic_core import PydanticCustomError

from qstore.common.quoted_values import STAND_IN
from qstore.common.validation import HIGHEST_INTEGER
from qstore.localqueue.repository import LARGEST_PAYLOAD
from qstore.tasks.arguments.parameters import Parameters
from qstore.tasks.steps.unimported import is_not_imported_yet
from qstore.worker.outcomes import describe
from qstore.worker.store.history import error_line

LONGEST_RESPONSE = 8192
"""The most bytes that are stored of the text of an HTTP response."""

DEEPEST = 4
"""The most levels of errors inside errors that are stored."""

MOST_ITEMS = 100
"""The most items of a list or tuple that is stored item by item, because it holds errors."""

Stored = dict[str, Any]

Refuse = Callable[[str], Never]
"""The type of a function that raises an error because the task has used an attribute that was not stored."""

_UNTYPED = Parameters.of_result(object.__call__)


def dump(error: BaseException, largest: int = HIGHEST_INTEGER) -> str:
    """Return the JSON of an error, shortened to `largest` bytes.

    `summary` is for people, and has no values of SQL statements.
    """
    stored = {"summary": error_line(describe(error)), **_dump_error(error, 0)}
    text = json.dumps(stored)
    part_size = largest
    while len(text) > largest and part_size > 0:
        part_size //= 4
        stored = _shortened(stored, part_size)
        text = json.dumps(stored)
    return text


def load(stored: str, refuse: Refuse) -> BaseException:
    """Return an error of the stored class, or of its nearest base that exists in this process."""
    loader = _Loader()
    error: BaseException = loader.error(json.loads(stored))
    loader.refuse = refuse
    return error


def _dump_error(error: BaseException, depth: int) -> Stored:
    """Return the stored form of an error: its classes, text, arguments, attributes and cause.

    An exception group and pydantic's ValidationError cannot be rebuilt from `args`, so each has a form of its own.
    `depth` is the number of errors around this one.
    """
    classes = type(error).__mro__[:-1]
    attributes = dict(vars(error))
    text = "<exception str() failed>"
    for cls in classes[:-1]:  # slots, and fields of C types such as `errno`
        for name, member in vars(cls).items():
            if not isinstance(member, MemberDescriptorType):
                continue
            value = getattr(error, name, None)
            if value is not None:
                attributes[name] = value
    with suppress(Exception):
        text = str(error)[:LARGEST_PAYLOAD]
    stored: Stored = {"classes": [_name_of(cls) for cls in classes if STAND_IN not in vars(cls)], "text": text}
    if isinstance(error, BaseExceptionGroup):
        message = attributes.pop("message")
        stored["group"] = [message, [_dump_error(inner, depth) for inner in error.exceptions]]
        del attributes["exceptions"]
    elif isinstance(error, ValidationError):
        problems = [(problem["type"], problem["msg"], problem["loc"]) for problem in error.errors()]
        stored["invalid"] = [error.title, problems]
    else:
        stored["args"] = [_dump_value(argument, depth) for argument in error.args]
    stored["attributes"] = {name: _dump_attribute(name, value, depth) for name, value in attributes.items()}
    if error.__cause__ is not None and depth < DEEPEST:
        stored["cause"] = _dump_error(error.__cause__, depth + 1)
    return stored


def _dump_attribute(name: str, value: Any, depth: int) -> Stored:
    """Return the stored form of an error's attribute. Of an HTTP `response`, this keeps the status and some text."""
    response: Stored = {}
    with suppress(Exception):  # the text of a stream can be unreadable
        if name == "response" and isinstance(value.status_code, int):
            response["status_code"] = int(value.status_code)
            response["text"] = value.text.encode()[:LONGEST_RESPONSE].decode(errors="ignore")
            response["is_whole"] = response["text"] == value.text
    if response:
        return {"response": response}
    return _dump_value(value, depth)


def _dump_value(value: object, depth: int) -> Stored:
    """Return the stored form of an attribute or argument of an error, or an empty dict if it cannot be stored."""
    if isinstance(value, BaseException):
        return {"error": _dump_error(value, depth + 1)} if depth < DEEPEST else {}
    if isinstance(value, Enum):
        return {"enum": _name_of(type(value)), "member": _dump_value(value.value, depth), "name": value.name}
    with suppress(Exception):
        encoded = _UNTYPED.encode_result(value)
        if len(encoded) <= LARGEST_PAYLOAD:
            return {"value": encoded.decode()}
    if not isinstance(value, (list, tuple)) or type(value) not in (list, tuple):
        return {}
    if depth >= DEEPEST or len(value) > MOST_ITEMS:
        return {}
    return {type(value).__name__: [_dump_value(item, depth + 1) for item in value]}


def _shortened(stored: Stored, size: int) -> Stored:
    """Return the stored form of an error with its text cut to `size`, and without larger arguments and attributes.

    A group keeps its first errors, and a ValidationError its first problems.
    """

    def if_small(value: Stored) -> Stored:
        return value if len(json.dumps(value)) <= size else {}

    count = 1 + size // 100
    short = stored | {"text": stored["text"][:size]}
    short["attributes"] = {name: if_small(value) for name, value in stored["attributes"].items()}
    if "group" in stored:
        message, members = stored["group"]
        short["group"] = [message[:size], [_shortened(member, size) for member in members[:count]]]
    elif "invalid" in stored:
        title, problems = stored["invalid"]
        short["invalid"] = [title, [(code, text[:size], location) for code, text, location in problems[:count]]]
    else:
        short["args"] = [if_small(argument) for argument in stored["args"][:count]]
    if "cause" in stored:
        short["cause"] = _shortened(stored["cause"], size)
    return short


def _name_of(cls: type) -> list[str]:
    return [cls.__module__, cls.__qualname__]


def _subclasses(base: type, qualified_name: str) -> Iterator[Any]:
    """Yield the subclasses of `base` with this qualified name, in any module."""
    if base.__qualname__ == qualified_name and STAND_IN not in vars(base):
        yield base
    subclasses: list[type] = type.__subclasses__(base)
    for subclass in subclasses:
        yield from _subclasses(subclass, qualified_name)


def _find_classes(base: type, name: list[str], fits: Callable[[Any], bool]) -> tuple[Any, ...]:
    """Return the subclasses of `base` with this module and qualified name.

    There can be several, because a class that is defined in a function exists once for each call of the function.
    If there is none, the class may have moved. Then this returns the classes that have the qualified name and for which
    `fits` is true, provided that they are all in one module.
    """
    module, qualified_name = name
    namesakes = dict.fromkeys(_subclasses(base, qualified_name))
    unmoved = tuple(cls for cls in namesakes if cls.__module__ == module)
    if unmoved or not namesakes or is_not_imported_yet(module, qualified_name):
        return unmoved
    moved = tuple(cls for cls in namesakes if fits(cls))
    new_modules = {cls.__module__ for cls in moved}
    return moved if len(new_modules) == 1 else ()


def _error_classes(names: list[list[str]]) -> tuple[Any, ...]:
    """Return the exception classes for the first of these stored names. The other names are those of its bases."""
    qualified_names = [qualified_name for _, qualified_name in names]

    def has_same_bases(cls: type) -> bool:
        return [base.__qualname__ for base in cls.__mro__[:-1]] == qualified_names

    return _find_classes(BaseException, names[0], has_same_bases)


def _missing(name: str) -> Never:
    raise AttributeError(name)


class _Loader:
    """Rebuilds one error from its JSON.

    Until the error is complete, `refuse` raises a plain AttributeError, because the loader's own test of `str(error)`
    can use an attribute that was not stored.
    """

    def __init__(self) -> None:
        self.refuse: Refuse = _missing

    def error(self, stored: Stored) -> Any:
        """Build an error of the first stored class that exists in this process.

        If its `str` would differ from the stored text, or several classes have the name, this uses a subclass from
        `_stand_in`.
        """
        attributes = {name: self._value(name, value) for name, value in stored["attributes"].items()}
        names = stored["classes"]
        for position in range(len(names)):
            classes = _error_classes(names[position:])
            if not classes:
                continue
            error = None
            with suppress(Exception):
                error = self._build(classes[-1], stored, attributes)
                if len(classes) == 1 and str(error) == stored["text"]:
                    return error
            with suppress(Exception):  # a class can refuse to be a base
                return self._build(_stand_in(classes, stored["text"], attributes), stored, attributes)
            if error is not None:
                return error
        return Exception(stored["text"])

    def _build(self, cls: Any, stored: Stored, attributes: dict[str, Any]) -> Any:
        """Create an error of the class `cls` from its stored form, without the class's own `__new__` or `__init__`."""
        error: Any
        if "group" in stored and issubclass(cls, BaseExceptionGroup):
            message, members = stored["group"]
            error = BaseExceptionGroup.__new__(cls, message, [self.error(member) for member in members])
        elif "invalid" in stored and issubclass(cls, ValidationError):
            title, problems = stored["invalid"]
            lines: Any = [
                {"type": PydanticCustomError(code, text), "loc": tuple(location), "input": None}
                for code, text, location in problems
            ]
            error = cls.from_exception_data(title, lines)
        else:
            constructors = (vars(base).get("__new__") for base in cls.__mro__)
            builtin_new = next(new for new in constructors if isinstance(new, BuiltinFunctionType))
            error = builtin_new(cls)
            args = tuple(self._value("args", argument) for argument in stored.get("args", ()))
            object.__setattr__(error, "args", args)
        for name, value in attributes.items():
            object.__setattr__(error, name, value)
        if "cause" in stored:
            object.__setattr__(error, "__cause__", self.error(stored["cause"]))
        return error

    def _value(self, name: str, stored: Stored) -> Any:
        """Rebuild the attribute or argument `name` from its stored form. Without one, return a placeholder."""
        match stored:
            case {"value": encoded}:
                return _UNTYPED.decode_result(encoded.encode())
            case {"error": error}:
                return self.error(error)
            case {"list": items}:
                return [self._value(name, item) for item in items]
            case {"tuple": items}:
                return tuple(self._value(name, item) for item in items)
            case {"response": response}:
                return _Response(name, self, response)
            case {"enum": cls_name}:
                for cls in _find_classes(Enum, cls_name, lambda enum: stored["name"] in enum.__members__):
                    with suppress(KeyError, ValueError, TypeError, AttributeError):
                        if stored["name"] in cls.__members__:
                            return cls[stored["name"]]
                        return cls(self._value(name, stored["member"]))  # a combination of flags
        return _NotStored(name, self)


def _stand_in(classes: tuple[type, ...], text: str, attributes: dict[str, Any]) -> type:
    """Return a subclass of `classes` whose `str` is `text`.

    It has the attributes as class attributes, which hide the read-only fields of a C type.
    """
    first = classes[0]
    names = {"__module__": first.__module__, "__qualname__": first.__qualname__, STAND_IN: True}
    return type(first.__name__, classes, {**attributes, **names, "__str__": lambda _: text})


class _NotStored:
    """A placeholder for an attribute of a replayed error that was not stored. It can only be printed."""

    def __init__(self, name: str, loader: _Loader) -> None:
        self._name = name
        self._loader = loader

    def _refuse(self, *_args: object, **_kwargs: object) -> Never:
        self._loader.refuse(self._name)

    def __getattr__(self, name: str) -> Never:
        if name.startswith("__"):  # libraries probe for these
            raise AttributeError(name)
        self._loader.refuse(f"{self._name}.{name}")

    __bool__ = __len__ = __iter__ = __contains__ = __getitem__ = __call__ = __int__ = __float__ = __hash__ = _refuse
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = _refuse

    def __repr__(self) -> str:
        return f"<{self._name}: not kept>"


class _Response(_NotStored):
    """The stored part of an HTTP response: `status_code`, `text` and `json()`."""

    def __init__(self, name: str, loader: _Loader, stored: Stored) -> None:
        super().__init__(name, loader)
        self._is_whole = stored.pop("is_whole", False)
        vars(self).update(stored)

    def json(self, **options: Any) -> Any:
        """Decode the text, unless it was cut."""
        if not self._is_whole:
            self._loader.refuse(f"{self._name}.json()")
        return json.loads(self.text, **options)
