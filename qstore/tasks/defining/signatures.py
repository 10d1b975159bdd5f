"""Reads the signature of a function through its decorators, and its annotations through their aliases."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from typing_extensions import get_type_hints, is_typeddict

Parameter = inspect.Parameter


def parameters_of(function: Callable[..., Any]) -> Mapping[str, Parameter]:
    """Return the parameters that a caller has. A wrapper that names only some of them supplies the others."""
    inner = _signature(function, follow_wrapped=True).parameters
    for wrapper in filter(inspect.isfunction, _wrappers(function)):
        own = _signature(wrapper, follow_wrapped=False).parameters
        if own.keys() < inner.keys() and all(each.kind is not each.VAR_KEYWORD for each in own.values()):
            return {name: each.replace(annotation=inner[name].annotation) for name, each in own.items()}
    return inner


def return_annotation(function: Callable[..., Any]) -> Any:
    """Return the annotation of the result, or `Parameter.empty`."""
    return _signature(function, follow_wrapped=True).return_annotation


def decorators_of(function: Callable[..., Any]) -> list[str]:
    """Return the names of the decorators that have wrapped a function."""
    return [maker_of(each) if inspect.isfunction(each) else type(each).__name__ for each in _wrappers(function)]


def maker_of(function: Any) -> str:
    """Return the name of the outermost function that defines this one. `functools.wraps` does not change it."""
    return str(function.__code__.co_qualname).partition(".<locals>")[0]


def underlying(annotation: Any, *, or_none: bool) -> Any:
    """Return the class behind `NewType`, type aliases, `Annotated` and type arguments. `or_none`: also `| None`."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        inner = arguments[0]
    elif origin in (Union, UnionType):
        others = [each for each in arguments if each is not NoneType]
        inner = others[0] if or_none and len(others) == 1 else None
    elif type(annotation).__name__ == "TypeAliasType":  # of `typing` or `typing_extensions`
        inner = annotation.__value__
    else:
        inner = origin or getattr(annotation, "__supertype__", None)
    return annotation if inner is None else underlying(inner, or_none=or_none)


def unpacked(annotation: Any) -> list[Parameter] | None:
    """Return the parameters that `**kwargs: Unpack[…]` stands for. None for another annotation."""
    if _form(annotation) != "Unpack":
        return None
    [fields] = get_args(annotation)
    if not is_typeddict(fields := get_origin(fields) or fields):
        raise TypeError("Unpack needs a TypedDict")
    parameters = []
    for name, hint in get_type_hints(fields, include_extras=True).items():
        kind, is_required = hint, name in fields.__required_keys__  # it misses the qualifiers in quoted annotations
        while (form := _form(kind)) in ("Required", "NotRequired", "ReadOnly"):
            is_required = is_required if form == "ReadOnly" else form == "Required"
            [kind] = get_args(kind)
        default = Parameter.empty if is_required else None
        parameters.append(Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=kind))
    return parameters


def _form(annotation: Any) -> str | None:
    """`typing` and `typing_extensions` can have two objects for one name."""
    origin = get_origin(annotation)
    return None if isinstance(origin, type) else getattr(origin, "__name__", None)


def _wrappers(function: Any) -> Iterator[Any]:
    while hasattr(function, "__wrapped__"):
        yield function
        function = function.__wrapped__


def _signature(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    if sys.version_info >= (3, 14):  # the annotations can name types that are imported only for type checkers
        from annotationlib import Format  # noqa: PLC0415  it is new in this version

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)
