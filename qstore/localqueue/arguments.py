"""Checks the arguments of the localqueue, and converts them to what it stores."""

from typing import Any, ClassVar

from pydantic import BaseModel, TypeAdapter

from qstore.common.validation import HIGHEST_INTEGER, Seconds, check_text, seconds, ttl_milliseconds
from qstore.errors import InvalidType, PayloadTooLarge
from qstore.localqueue.interface import Receipt, gone_error
from qstore.localqueue.records import ReceivedMessage
from qstore.queues.ids import LOWEST_ID
from qstore.serialization import check_size, dump_json, dump_model, dump_typed


class PartlyCounted(dict[str, Any]):
    """A JSON object with fields of qstore that do not count for the size limit."""

    uncounted: ClassVar[tuple[str, ...]] = ()

    def encode(self, limit: int) -> str:
        """Return the JSON. PayloadTooLarge if the other fields have more than `limit` bytes."""
        try:
            return dump_json("payload", self, at_most=limit)
        except PayloadTooLarge:
            if self.keys().isdisjoint(self.uncounted):
                raise
        counted = {name: value for name, value in self.items() if name not in self.uncounted}
        dump_json("payload", counted, at_most=limit)
        return dump_json("payload", self, at_most=HIGHEST_INTEGER)


def encode_payload(payload: object, limit: int, adapter: TypeAdapter[Any] | None) -> tuple[str, str]:
    """Return the type and the text of a payload, as the store saves them."""
    if adapter is not None:
        return "json", dump_typed("payload", payload, adapter, at_most=limit)
    if isinstance(payload, str):
        return "text", check_size("payload", check_text("payload", payload, or_empty=True), limit)
    if type(payload) is not dict and isinstance(payload, PartlyCounted):
        return "json", payload.encode(limit)
    if isinstance(payload, BaseModel):
        return "json", dump_model("payload", payload, at_most=limit)
    return "json", dump_json("payload", payload, at_most=limit, as_event_data=True)


def check_duration(field: str, duration: Seconds) -> int:
    """Return a duration in milliseconds."""
    seconds(field, duration)
    return ttl_milliseconds(field, duration)


def valid_receipt(message: ReceivedMessage | str, operation: str) -> Receipt:
    """As `receipt_of`, but StaleReceipt if the handle is malformed."""
    if (receipt := receipt_of(message)) is None:
        raise gone_error(None, operation)
    return receipt


def receipt_of(message: ReceivedMessage | str) -> Receipt | None:
    """Split the receipt handle of a message into its two parts. None if the handle is malformed."""
    handle = message.receipt_handle if isinstance(message, ReceivedMessage) else message
    if not isinstance(handle, str):
        raise InvalidType.of("message", message, "a received message or its receipt_handle")
    number, _, uuid = handle.partition(":")
    is_negative = number.startswith("-") and not number.startswith("-0")
    digits = number[1:] if is_negative else number
    significant = digits.lstrip("0") or "0"
    if not (uuid and digits.isascii() and digits.isdecimal() and len(significant) <= 19):
        return None
    id = -int(significant) if is_negative else int(significant)
    if not LOWEST_ID <= id <= HIGHEST_INTEGER:
        return None
    if not uuid.isascii() or "\0" in uuid:
        # Replace characters that a database does not accept. A UUID has none of them, so the result matches no message.
        uuid = uuid.replace("\0", "?").encode(errors="replace").decode()
    return id, uuid
