"""The errors that qstore raises. `QstoreError` is their base class.

```text
QstoreError                      .code, and data as attributes
├── FormatError                  BINDING_SETUP_FAILED · found, supported, target
├── StoreBusy                    repeat the operation
├── StoreFull                    the disk is full, or a size limit is reached
├── StaleLease · StaleReceipt    QUEUE_OPERATION_FAILED · is_gone
├── InvalidInput                 INVALID_INPUT, also a ValueError · field
│   ├── InvalidType              also a TypeError
│   └── PayloadTooLarge          size, limit
├── UndecodablePayload           id, raw
├── UndecodableValue             key, raw, id
├── EntriesMissed                last_id, resume_after
├── LockTimeout                  also a TimeoutError
├── LockLost                     a lock has ended before its release
├── BackendUnsupported           names the extra to install or the version needed
├── NotFinished                  also a TimeoutError
├── CallFailed                   state, error
└── NoResult                     the result of a call is not stored
```

If an operation raises one of these errors, it has changed nothing. Other errors of the database are raised unchanged.
If the disk or the connection fails during a commit, the operation may or may not have taken effect.
"""

from collections.abc import Callable
from typing import Any, ClassVar, Self

__all__ = [
    "BackendUnsupported",
    "EntriesMissed",
    "FormatError",
    "InvalidInput",
    "InvalidType",
    "LockLost",
    "LockTimeout",
    "PayloadTooLarge",
    "QstoreError",
    "StaleLease",
    "StaleReceipt",
    "StoreBusy",
    "StoreFull",
    "UndecodablePayload",
    "UndecodableValue",
]


class QstoreError(Exception):
    """Base class of all qstore errors. `code`: the error code that the file formats define, or None."""

    code: ClassVar[str | None] = None

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        # Lets multiprocessing pickle errors that have keyword-only arguments.
        return _rebuild, (type(self), self.args, self.__dict__)


def _rebuild(kind: type[QstoreError], args: tuple[Any, ...], data: dict[str, Any]) -> QstoreError:
    error = kind.__new__(kind, *args)
    error.args = args
    error.__dict__.update(data)
    return error


def short_repr(value: object) -> str:
    """Return the `repr` of a value for an error message, shortened if it is long."""
    try:
        written = repr(value)
    except ValueError:  # Python does not convert integers with more than 4,300 digits to text
        return "a number with thousands of digits"
    return written if len(written) <= 100 else f"{written[:80]}… ({len(written):,} characters)"


class FormatError(QstoreError):
    """The file or database does not contain the expected store. Nothing was changed."""

    code = "BINDING_SETUP_FAILED"

    def __init__(self, message: str, *, found: str, supported: str, target: str, is_absent: bool = False) -> None:
        self.is_absent = is_absent
        self.reason = f"{message} (found: {found}; supported: {supported})"
        super().__init__(f"{target}: {self.reason}")
        self.found = found
        self.supported = supported
        self.target = target


class StoreBusy(QstoreError):
    """The write lock was not free in time, or there was a conflict. Nothing was changed: repeat the operation.

    If the operation is part of your own transaction, roll back and repeat the whole transaction. Your commit also
    raises this error if the database has ended the transaction during an operation.
    """


class StoreFull(QstoreError):
    """The disk or the server's memory is full, or the database has reached a size limit. Nothing was written."""


class StaleLease(QstoreError):
    """The lease is out of date, for example because another worker has claimed the message. Nothing was changed.

    `is_gone`: the message no longer exists. `lease`: the current `Lease`, if `extend` has replaced the one that you
    passed. Otherwise, and after pickling, it is None.
    """

    code = "QUEUE_OPERATION_FAILED"
    is_gone: bool = False
    lease: Any = None

    def __init__(self, message: str, *, seq: int, is_gone: bool = False, lease: Any = None) -> None:
        super().__init__(message)
        self.seq = seq
        self.is_gone = is_gone
        self.lease = lease

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        # The type of a lease's event may not support pickling.
        return _rebuild, (type(self), self.args, self.__dict__ | {"lease": None})


class StaleReceipt(QstoreError):
    """The receipt handle is out of date, for example because the message was delivered again. Nothing was changed.

    `is_gone`: the message no longer exists.
    """

    code = "QUEUE_OPERATION_FAILED"
    is_gone: bool = False

    def __init__(self, message: str, *, id: int | None, is_gone: bool = False) -> None:
        super().__init__(message)
        self.id = id
        self.is_gone = is_gone


class InvalidInput(QstoreError, ValueError):
    """An argument has an invalid value. Nothing was changed. `field`: the name of the argument."""

    code = "INVALID_INPUT"

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field


class InvalidType(InvalidInput, TypeError):
    """An argument has the wrong type. Nothing was changed."""

    @classmethod
    def of(cls, field: str, value: object, expected: str) -> Self:
        """Create an error that names the expected type and the type of `value`."""
        return cls(field, f"expected {expected}, found {type(value).__qualname__}")


class PayloadTooLarge(InvalidInput):
    """A payload is larger than the limit of the store. `size` and `limit` are in bytes.

    If a value is so large that qstore has stopped measuring it, `size` is what it had counted by then.
    """

    def __init__(self, field: str, *, size: int, limit: int, or_more: bool = False) -> None:
        super().__init__(field, f"expected at most {limit:,} bytes, found {size:,} bytes{' or more' * or_more}")
        self.size = size
        self.limit = limit


class UndecodablePayload(QstoreError):
    """The stored payload cannot be decoded. Your worker still has the message and can ack or nack it.

    `id`: the id of the message (its `seq` in the transport). `raw`: the stored payload, as `bytes` if it is not UTF-8.
    """

    def __init__(self, message: str, *, id: int, raw: str | bytes) -> None:
        super().__init__(message)
        self.id = id
        self.raw = raw


class UndecodableValue(QstoreError):
    """The stored value of a key does not fit the type of `TypedKeys` or of a `Topic`. The value stays.

    `key`: the key, without the prefix of `TypedKeys`. `raw`: the stored bytes. `id`: the id of a topic's entry, after
    which a subscriber can go on, or else None.
    """

    id: int | None = None

    def __init__(self, message: str, *, key: str, raw: bytes, id: int | None = None) -> None:
        super().__init__(message)
        self.key = key
        self.raw = raw
        self.id = id


class EntriesMissed(QstoreError):
    """A subscriber cannot get all entries after its id, because some have expired or the id is unknown.

    `last_id`: the id of the topic's last entry, or 0. Load the current state, and subscribe after it. Or do without the
    missed entries, and subscribe after `resume_after`: the id before the oldest entry that is still kept.
    """

    def __init__(self, topic: str, *, after: int, last_id: int, resume_after: int) -> None:
        super().__init__(
            f"topic {short_repr(topic)}: entries after {after} have expired, or this id is unknown. Load the current"
            f" state, and subscribe after {last_id}. To get the entries that are kept, subscribe after {resume_after}"
        )
        self.last_id = last_id
        self.resume_after = resume_after


class LockTimeout(QstoreError, TimeoutError):
    """A lock was not free in time."""


class LockLost(QstoreError):
    """A lock has ended before its release, so another owner may have had it meanwhile."""


class BackendUnsupported(QstoreError):
    """The database or driver, or its version, does not support this. The message says what you need."""


class NotFinished(QstoreError, TimeoutError):
    """A call has no result yet, because it is still queued or running."""


class CallFailed(QstoreError):
    """A call has ended without success, so it has no result.

    `state`: `dead`, `cancelled` or `expired`. `error`: the error of its last failed attempt, or None.
    """

    def __init__(self, message: str, *, state: str, error: str | None) -> None:
        super().__init__(message)
        self.state = state
        self.error = error


class NoResult(QstoreError):
    """The result of a call is not stored, the call is unknown, or it belongs to another task."""
