"""Lets a parameter or a result of the type `bytes` take any bytes. pydantic's own JSON takes only UTF-8."""

from base64 import b64decode, b64encode
from types import NoneType
from typing import Annotated, Any, Union, get_args, get_origin

from annotated_types import Len, MaxLen, MinLen
from pydantic import BeforeValidator, PlainSerializer
from pydantic.fields import FieldInfo
from typing_extensions import Doc


def bytes_to_json(value: object) -> str | dict[str, str]:
    """Return UTF-8 as a text, and other bytes as an object.

    A worker of qstore 0.17.0 cannot read the object, and postpones the call. It would take a text for the bytes.
    """
    if not isinstance(value, (bytes, bytearray)):
        raise TypeError(f"expected bytes, found {type(value).__name__}")
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(value).decode()}


def _from_json(value: object) -> object:
    """Return the bytes in a result of `bytes_to_json`. Any other value is left for pydantic to check."""
    match value:
        case {"base64": str(text), **others} if not others:
            return b64decode(text, validate=True)
    return value


_ANY_BYTES = BeforeValidator(_from_json), PlainSerializer(bytes_to_json, when_used="json")


def with_any_bytes(annotation: Any) -> Any:
    """Let `bytes` take any bytes, also in a list, a tuple, the values of a dict and `X | None`, at any depth.

    `Annotated` can add a length or a description. With anything else, it can have its own JSON, and stays unchanged.
    """
    if annotation is bytes:
        return Annotated[bytes, *_ANY_BYTES]
    origin = get_origin(annotation)
    parts = get_args(annotation)
    is_optional = origin is Union and len(parts) == 2 and NoneType in parts
    if origin is Annotated and all(map(_is_length_or_description, parts[1:])):
        if parts[0] is bytes:  # in this order, pydantic's error speaks of bytes, and not of items
            return Annotated[annotation, *_ANY_BYTES]
        changed = (with_any_bytes(parts[0]), *parts[1:])
    elif origin is dict:
        changed = (*parts[:1], *map(with_any_bytes, parts[1:]))
    elif origin in (list, tuple) or is_optional:
        changed = tuple(map(with_any_bytes, parts))
    else:
        return annotation
    return annotation if changed == parts else origin[changed]


def _is_length_or_description(metadata: object) -> bool:
    """Whether an item of `Annotated` is one of these. pydantic's `conbytes` also adds None."""
    if isinstance(metadata, FieldInfo):
        return all(map(_is_length_or_description, metadata.metadata))
    return isinstance(metadata, (MinLen, MaxLen, Len, str, Doc, NoneType))
