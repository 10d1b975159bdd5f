"""Lets a parameter or a result of the type `bytes` take any bytes. pydantic's own JSON takes only UTF-8."""

from base64 import b64decode, b64encode
from typing import Annotated, Any

from pydantic import BeforeValidator, PlainSerializer


def bytes_to_json(value: bytes) -> str | dict[str, str]:
    """Return UTF-8 as a text, and other bytes as an object.

    A worker of qstore 0.17.0 cannot read the object, and postpones the call. It would take a text for the bytes.
    """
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


_AnyBytes = Annotated[bytes, BeforeValidator(_from_json), PlainSerializer(bytes_to_json, when_used="json")]


def with_any_bytes(annotation: Any) -> Any:
    """Replace `bytes` and `bytes | None` with annotations that take any bytes. Return another annotation unchanged."""
    if annotation is bytes:
        return _AnyBytes
    if annotation == bytes | None:
        return _AnyBytes | None
    return annotation
