"""A read-only view of stores. The methods for data frames and charts are in the folders of these names."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from types import SimpleNamespace, TracebackType
from typing import Any, Self

from sqlalchemy import Engine, MetaData
from sqlalchemy.exc import SQLAlchemyError

from qstore import models
from qstore.backends.database.errors import display_name
from qstore.clock import Clock
from qstore.discovery import StoreLocation, choose_queue
from qstore.errors import FormatError, InvalidInput, QstoreError, short_repr
from qstore.escaping import escape
from qstore.explore import frames
from qstore.explore.activity import Activity
from qstore.explore.browse import Browse
from qstore.explore.browse.dead_letters import DeadLetters
from qstore.explore.charts.methods import ChartMethods
from qstore.explore.explain.activity import with_activity
from qstore.explore.explain.calls import with_call
from qstore.explore.explain.explanation import Explanation
from qstore.explore.explain.localqueue import explain_queued
from qstore.explore.explain.transport import explain_group, explain_key, explain_message
from qstore.explore.frames.methods import FrameMethods
from qstore.explore.rows.filters import check_id, filter_dead_letters
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.row_types import KINDS
from qstore.explore.sql_views import define_in_queries
from qstore.explore.summary import Summary, as_html, as_text, summarise_each
from qstore.formats import FORMATS, LOCALKV_V2
from qstore.mounting import mount
from qstore.stores import LOCALKV, LOCALQUEUE, QUEUES, TRANSPORT
from qstore.validation import Seconds, check_int


class View(FrameMethods, ChartMethods):
    """A read-only view of stores. It keeps no transaction open between two calls, and never blocks a writer.

    Each call sees the data that is committed when it reads. A large data frame is read in several pages, and each page
    sees the data that is committed at that time.

    A call covers all queues of its kind. `queue=` chooses one of `queues`.
    """

    def __init__(
        self, places: list[StoreLocation], *, clock: Clock | None = None, owned: tuple[Engine, ...] = ()
    ) -> None:
        self._readers = [Reader(place, clock) for place in places]
        self._owned = owned
        self._is_closed = False
        self.activity = Activity(lambda queue: self._choose(None, queue))
        """`attempts`, `totals`, `workers`, `pauses` and `limits` as lists of dicts, which need no library."""
        self.browse = Browse(self._choose, self.activity)
        """Capped counts and pages of rows, which are quick also in a large store."""

    @property
    def stores(self) -> tuple[str, ...]:
        """The kinds of stores in this view."""
        return tuple(dict.fromkeys(place.store for place in self.places))

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of the queues of both kinds, for `queue=`. A queue without a name has that of its kind."""
        return tuple(place.name for place in self.places if place.kind.is_queue)

    @property
    def places(self) -> tuple[StoreLocation, ...]:
        """The name, kind, bind and table names of each store."""
        return tuple(reader.place for reader in self._readers)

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
        """The engine of each store by its name, and also by its kind if it is the only one of that kind.

        Its queries can use the SQL views, such as `qstore_attempts_view`, also if it is your own engine.
        """
        for engine in {place.engine for place in self.places}:
            define_in_queries(engine, [place for place in self.places if place.engine is engine])
        kinds = [place.store for place in self.places]
        by_kind = {place.store: place.engine for place in self.places if kinds.count(place.store) == 1}
        return by_kind | {place.name: place.engine for place in self.places}

    @property
    def models(self) -> Any:
        """The mapped classes for `select()`, such as `view.models.QueueMessage`, with the table names of this view.

        Those of a named queue in an application's database are in `view.models.queue(name)`. `KvEntry` has
        the columns of the format that the localkv has now.
        """
        places = self.places
        naming = places[0].naming
        formats = [LOCALKV_V2.marker] if self._has_versions() else []
        if naming.native:
            in_v2 = {"KvMeta": models.KvMetaV2, "KvEntry": models.KvEntryV2}
            return SimpleNamespace(**{it: getattr(models, it) for it in models.__all__} | in_v2) if formats else models
        if all(place.naming == naming for place in places):
            return mount(
                MetaData(), prefix=naming.prefix or "", schema=naming.schema, stores=self.stores, formats=formats
            )
        if len(prefixes := dict.fromkeys(repr(place.mount.prefix) for place in places)) > 1:
            raise InvalidInput(
                "naming", f"expected one prefix, found {', '.join(prefixes)}: pass naming= or queue= to open_view"
            )
        return mount(
            MetaData(),
            prefix=places[0].mount.prefix or "",
            schema=naming.schema,
            stores=[place.store for place in places if place.queue is None],
            queues=[place.queue for place in places if place.queue and not place.kind.has_groups],
            ordered_queues=[place.queue for place in places if place.queue and place.kind.has_groups],
            formats=formats,
        )

    def summary(self, *, queue: str | None = None) -> list[Summary]:
        """Return the number of rows by state, the ages and the sizes of each store.

        If a store cannot be read, its summary has only the `error`. If none can be read, the error is raised.
        """
        return summarise_each(self._choose(None, queue))

    def dead_letters(
        self,
        *,
        queue: str | None = None,
        reason: str | None = None,
        kind: str | None = None,
        older_than: Seconds | str | datetime | None = None,
        exact_reason: str | None = None,
    ) -> DeadLetters:
        """Choose dead letters of one queue, to count them or to get their ids. This needs no library.

        `reason`: a part of the reason; case matters. `exact_reason`: all of it. `kind`: the field `kind` of the
        payload, such as the name of a task. `older_than`: the least time since they became dead letters, or
        the latest time at which they did, as an aware datetime.
        """
        readers = [each for each in self._choose(None, queue) if each.place.kind.is_queue]
        if not readers:
            raise InvalidInput("queue", f"expected a view with a queue, found only {', '.join(self.stores)}")
        if len(readers) > 1:
            raise _ambiguous(readers, "each has its own ids")
        return DeadLetters(filter_dead_letters(readers[0], reason, kind, older_than, exact_reason))

    def peek(
        self, kind: str, most: int = 10, *, queue: str | None = None, prefix: str = "", after: int | None = None
    ) -> list[dict[str, Any]]:
        """Return the first `most` rows of each store as dicts. This needs no library.

        `kind`: `messages`, `groups`, `queue`, `keys`, `dead_messages` (of the transport) or `dead_queue`. `after`:
        leave out the messages or dead letters up to this `seq` or `id`. `prefix`: only for keys.
        """
        if kind not in KINDS:
            raise InvalidInput("kind", f"expected {', '.join(KINDS)}, found {kind!r}")
        if prefix and kind != "keys":
            raise InvalidInput("prefix", f"expected none for {kind}, because only keys have one, found {prefix!r}")
        if after is not None:
            if kind in ("groups", "keys"):
                raise InvalidInput(
                    "after", f"expected None for {kind}, which have no numbers, found {short_repr(after)}"
                )
            after = check_id("after", after)
        readers = self._choose(KINDS[kind].store, queue)
        if after is not None and len(readers) > 1:
            raise _ambiguous(readers, "each has its own ids")
        return frames.records(kind, readers, check_int("most", most, at_least=1), prefix, after)

    def place(self, store: str) -> StoreLocation:
        """Return a store by its name, or the only one of a kind. FormatError if this view has none of that kind."""
        named = [reader for reader in self._choose(None, None) if reader.place.name == store]
        readers = named or (self._choose(store, None) if store in FORMATS else self._choose(None, store))
        if len(readers) > 1:
            raise _ambiguous(readers, f"each is a {store}")
        return readers[0].place

    def explain(
        self,
        group_id: str | None = None,
        *,
        seq: int | None = None,
        id: int | None = None,
        key: str | None = None,
        queue: str | None = None,
        min_priority: int = 0,
        capped: bool = False,
    ) -> Explanation:
        """Explain what a group or message is waiting for, or when a key expires.

        `seq`: a message of a transport. `id`: one of the queue that `queue` names, or else of a localqueue, if any.
        `queue`: needed if several queues have this group or message. `min_priority`: the value that your workers pass
        to `claim`. `capped`: count at most 10,000 groups that come first, which is quicker in a large transport.
        """
        asked = [each for each in (group_id, seq, id, key) if each is not None]
        if len(asked) != 1:
            raise InvalidInput(
                "group_id",
                f"expected one of group_id, seq, id and key, found {len(asked) or 'none. See view.groups()'}",
            )
        if group_id is not None:
            readers = self._choose(TRANSPORT.name, queue)
            return _explain(readers, lambda it: explain_group(it, group_id, min_priority, capped=capped))
        if id is not None and {each.place.store for each in self._choose(None, queue)} & set(QUEUES) == {
            TRANSPORT.name
        }:
            seq = id
        if seq is not None:
            readers = self._choose(TRANSPORT.name, queue)
            return _explain(readers, lambda it: explain_message(it, seq, min_priority, capped=capped))
        if id is not None:
            return _explain(self._choose(LOCALQUEUE.name, queue), lambda it: explain_queued(it, id))
        return _explain(self._choose(LOCALKV.name, queue), lambda it: explain_key(it, key or ""))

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
        targets = {display_name(place.engine) for place in self.places}
        return targets.pop() if len(targets) == 1 else os.path.commonpath(targets)

    def _has_versions(self) -> bool:
        with suppress(QstoreError, SQLAlchemyError):  # the other files of a directory can be readable
            return any(each.has_versions() for each in self._readers)
        return False

    def _choose(self, store: str | None, queue: str | None) -> list[Reader]:
        if self._is_closed:
            raise QstoreError("this view is closed. Open a new one")
        chosen = None if queue is None else choose_queue(self.places, queue)
        if chosen is not None and store not in (None, chosen.store):
            raise InvalidInput("queue", f"expected a {store}, found the {chosen.store} {chosen.name!r}")
        readers = [each for each in self._readers if chosen is None or each.place is chosen]
        if store is None:
            return readers
        if store not in self.stores:
            raise FormatError(
                f"there is no {store} in this view",
                found=", ".join(place.name for place in self.places),
                supported=FORMATS[store].marker,
                target=self._target,
            )
        return [each for each in readers if each.place.store == store]


def _ambiguous(readers: list[Reader], reason: str) -> InvalidInput:
    names = ", ".join(reader.place.name for reader in readers)
    if not readers[0].place.kind.is_queue:
        return InvalidInput("naming", f"expected the prefix of one of {names}, because {reason}, found none")
    return InvalidInput("queue", f"expected one of {names}, because {reason}, found none")


def _explain(readers: list[Reader], explain: Callable[[Reader], Explanation]) -> Explanation:
    """Explain a message, group or key in the one store that has it."""
    found = [(reader, explain(reader)) for reader in readers]
    present = [(reader, each) for reader, each in found if each.state != "absent"]
    if len(present) > 1:
        raise _ambiguous([reader for reader, _ in present], "each of them has it")
    if not present and len(found) > 1:
        present = [(reader, each) for reader, each in found if "call_state" in with_call(reader, each).data]
        if len(present) != 1:
            return found[0][1]
    reader, explanation = (present or found)[0]
    if reader.place.kind.is_queue:
        explanation = with_call(reader, with_activity(reader, explanation))
    return replace(explanation, data={**explanation.data, **reader.place.label})
