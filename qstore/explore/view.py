"""A read-only view of stores, with their contents as text, data frames and charts."""

from __future__ import annotations

import os
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from sqlalchemy import Engine, MetaData

from qstore import models
from qstore.backends.database.errors import display_name
from qstore.clock import Clock
from qstore.discovery import StoreLocation
from qstore.errors import BackendUnsupported, FormatError, InvalidInput, QstoreError, short_repr
from qstore.escaping import escape
from qstore.explore import aggregates, frames
from qstore.explore.explain import explain_group, explain_key, explain_message
from qstore.explore.explain_queued import explain_queued
from qstore.explore.explanation import Explanation
from qstore.explore.frames import Library
from qstore.explore.kinds import KINDS, Payload
from qstore.explore.reading import Reader
from qstore.explore.summary import Summary, as_html, as_text, summarise_each
from qstore.formats import FORMATS
from qstore.mounting import mount
from qstore.stores import LOCALKV, LOCALQUEUE, TRANSPORT
from qstore.validation import HIGHEST_INTEGER, check_int

if TYPE_CHECKING:
    from matplotlib.axes import Axes


Text = Literal["text", "json"]

_STORE_OF = {kind: KINDS[kind].store for kind in ("messages", "groups", "queue", "keys", "dead_messages", "dead_queue")}
"""The store of each kind of data frame."""


class View:
    """A read-only view of stores. It keeps no transaction open between two calls, and never blocks a writer.

    Each call sees the data that is committed when it reads. A large data frame is read in several pages, and each page
    sees the data that is committed at that time.
    """

    def __init__(
        self, places: list[StoreLocation], *, clock: Clock | None = None, owned: tuple[Engine, ...] = ()
    ) -> None:
        self._readers = {place.store: Reader(place, clock) for place in places}
        self._owned = owned
        self._is_closed = False

    @property
    def stores(self) -> tuple[str, ...]:
        """The names of the stores in this view."""
        return tuple(self._readers)

    @property
    def engine(self) -> Engine:
        """The engine of the view, for example for `pandas.read_sql`. It fetches all rows of a result at once.

        InvalidInput if the view has several engines. For a data directory, use `engines`: it has a file for each store.
        """
        engines = set(self.engines.values())
        if len(engines) != 1:
            raise InvalidInput(
                "engine",
                f"expected a view of one database, found {len(engines)}: use view.engines, such as"
                " view.engines['transport']",
            )
        return engines.pop()

    @property
    def engines(self) -> dict[str, Engine]:
        """The engine of each store."""
        return {store: reader.place.engine for store, reader in self._readers.items()}

    @property
    def models(self) -> Any:
        """The mapped classes for `select()`, such as `view.models.QueueMessage`, with the table names of this view."""
        naming = next(iter(self._readers.values())).place.naming
        if naming.native:
            return models
        return mount(MetaData(), prefix=naming.prefix or "", schema=naming.schema, stores=self.stores)

    def summary(self) -> list[Summary]:
        """Return the number of rows by state, the ages and the sizes of each store.

        If a store cannot be read, its summary has only the `error`. If none can be read, the error is raised.
        """
        return summarise_each([self._reader(store) for store in self._readers])

    def messages(
        self, *, library: Library | None = None, payload: Text | None = "text", chunk: int | None = None
    ) -> Any:
        """Return the messages of the transport in order of `seq`, as a data frame of pandas or polars.

        `library`: `"pandas"` or `"polars"`. By default, pandas if it is installed, otherwise polars. `payload="json"`
        adds a column for each field of the events (`event.kind`, `event.data.total`), and `payload=None` leaves out the
        events. With `chunk`, you get an iterator of data frames with at most this number of rows.

        The column `state` is ready (it can be claimed now), waiting (another message of its group comes first), in
        flight, delayed, stuck (locked without an expiry), or orphaned (its group has no row in the groups table).
        """
        return self._frame("messages", library, payload, chunk)

    def groups(self, *, library: Library | None = None, chunk: int | None = None) -> Any:
        """Return the groups of the transport, with their number of messages, next message, worker and last claim.

        The groups that have been blocked longest come first.
        """
        return self._frame("groups", library, None, chunk)

    def queue(self, *, library: Library | None = None, payload: Text | None = "text", chunk: int | None = None) -> Any:
        """Return the messages of the queue in order of `id`. The arguments are those of `messages`.

        The column `state` is ready (it can be received now), in flight (a worker has it), or delayed (it was sent with
        a delay, or waits for its next attempt).
        """
        return self._frame("queue", library, payload, chunk)

    def keys(
        self,
        prefix: str = "",
        *,
        library: Library | None = None,
        payload: Payload | None = None,
        chunk: int | None = None,
    ) -> Any:
        """Return the keys that start with a prefix, in order. Expired keys are included.

        To include the values, pass `payload="bytes"`, `"text"` or `"json"`. The last one adds a column for each field,
        and converts the values to numbers if all of them are numbers.
        """
        return self._frame("keys", library, payload, chunk, prefix)

    def dead_messages(
        self, *, library: Library | None = None, payload: Text | None = "text", chunk: int | None = None
    ) -> Any:
        """Return the dead letters of the transport in order of `seq`. The arguments are those of `messages`."""
        return self._frame("dead_messages", library, payload, chunk)

    def dead_queue(
        self, *, library: Library | None = None, payload: Text | None = "text", chunk: int | None = None
    ) -> Any:
        """Return the dead letters of the queue in order of `id`. The arguments are those of `messages`."""
        return self._frame("dead_queue", library, payload, chunk)

    def peek(self, kind: str, most: int = 10, *, prefix: str = "", after: int | None = None) -> list[dict[str, Any]]:
        """Return the first rows as dicts. This needs no library.

        `kind`: `messages`, `groups`, `queue`, `keys`, `dead_messages` (of the transport) or `dead_queue`. `after`:
        leave out the messages or dead letters up to this `seq` or `id`. `prefix`: only for keys.
        """
        if kind not in _STORE_OF:
            raise InvalidInput("kind", f"expected {', '.join(_STORE_OF)}, found {kind!r}")
        if prefix and kind != "keys":
            raise InvalidInput("prefix", f"expected none for {kind}, because only keys have one, found {prefix!r}")
        if after is not None:
            if kind in ("groups", "keys"):
                raise InvalidInput(
                    "after", f"expected None for {kind}, which have no numbers, found {short_repr(after)}"
                )
            after = check_int("after", after, at_least=-HIGHEST_INTEGER, at_most=HIGHEST_INTEGER)
        return frames.records(kind, self._reader(_STORE_OF[kind]), check_int("most", most, at_least=1), prefix, after)

    def place(self, store: str) -> StoreLocation:
        """Return the bind and the table names of a store. FormatError if this view does not contain the store."""
        return self._reader(store).place

    def explain(
        self,
        group_id: str | None = None,
        *,
        seq: int | None = None,
        id: int | None = None,
        key: str | None = None,
        min_priority: int = 0,
    ) -> Explanation:
        """Explain what a group or message is waiting for, or when a key expires. `seq`: transport, `id`: localqueue.

        `min_priority`: the value that your workers pass to `claim`.
        """
        asked = [each for each in (group_id, seq, id, key) if each is not None]
        if len(asked) != 1:
            raise InvalidInput(
                "group_id",
                f"expected one of group_id, seq, id and key, found {len(asked) or 'none. See view.groups()'}",
            )
        if group_id is not None:
            return explain_group(self._reader(TRANSPORT.name), group_id, min_priority)
        if seq is not None:
            return explain_message(self._reader(TRANSPORT.name), seq, min_priority)
        if id is not None:
            return explain_queued(self._reader(LOCALQUEUE.name), id)
        return explain_key(self._reader(LOCALKV.name), key or "")

    def plot_depth(self, *, ax: Axes | None = None) -> Axes:
        """Draw a bar for each store with its number of rows in each state."""
        drawn: Axes = _plots().depth(self.summary(), ax)
        return drawn

    def plot_age(self, *, ax: Axes | None = None) -> Axes:
        """Draw the ages of the localqueue's messages. Without one, draw the time since the last claim of each group.

        The transport does not store when a message was published.
        """
        kind = "queue" if LOCALQUEUE.name in self._readers else "groups"
        drawn: Axes = _plots().age(kind, aggregates.ages(kind, self._reader(_STORE_OF[kind])), ax)
        return drawn

    def plot_groups(self, *, most: int | None = 20, ax: Axes | None = None) -> Axes:
        """Draw the groups with the most messages (`most`: how many groups), split by the state of their messages."""
        limit = HIGHEST_INTEGER if most is None else min(check_int("most", most, at_least=0), HIGHEST_INTEGER)
        drawn: Axes = _plots().groups(*aggregates.largest_groups(self._reader(TRANSPORT.name), limit), ax)
        return drawn

    def close(self) -> None:
        """Close the view. An engine, connection or session of yours stays open. You can call this more than once."""
        self._is_closed = True
        for engine in self._owned:
            engine.dispose()

    def __repr__(self) -> str:
        try:
            return f"{self._caption}\n{as_text(self.summary())}"
        except QstoreError as error:
            return escape(f"{self._caption}: {error}")

    def _repr_html_(self) -> str:
        try:
            return as_html(self.summary(), self._caption)
        except QstoreError as error:
            return as_html((), f"{self._caption}: {error}")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def _caption(self) -> str:
        return f"View of {escape(self._target)}"

    @property
    def _target(self) -> str:
        targets = {display_name(engine) for engine in self.engines.values()}
        return targets.pop() if len(targets) == 1 else os.path.commonpath(targets)

    def _reader(self, store: str) -> Reader:
        if self._is_closed:
            raise QstoreError("this view is closed. Open a new one")
        try:
            return self._readers[store]
        except KeyError:
            raise FormatError(
                f"there is no {store} in this view",
                found=", ".join(self._readers),
                supported=FORMATS[store].marker,
                target=self._target,
            ) from None

    def _frame(self, kind: str, library: Any, payload: Any, chunk: int | None, prefix: str = "") -> Any:
        reader = self._reader(_STORE_OF[kind])
        frames.check(payload, chunk, of_bytes=kind == "keys")
        if chunk is None:
            return frames.frame(kind, reader, library=library, payload=payload, prefix=prefix)
        return frames.frames(kind, reader, library=library, payload=payload, prefix=prefix, chunk=chunk)


def _plots() -> Any:
    try:
        from qstore.explore import plots  # noqa: PLC0415  matplotlib is an optional dependency
    except ModuleNotFoundError as error:
        raise BackendUnsupported(
            f"expected the package matplotlib, found no {error.name}: pip install 'qstore[notebook]'"
        ) from error
    return plots
