"""Create and upgrade the tables of the stores. This runs the same revisions as the `alembic` command."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from inspect import signature
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

from sqlalchemy import Connection, Engine

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.aio.database import run_sync
from qstore.backends.binds import Bind, engine_of, reading, write_for
from qstore.backends.database.errors import display_name, translating_errors
from qstore.backends.database.inspection import inspect_store
from qstore.backends.database.schema import repair_store
from qstore.deprecated import store_of, version_location
from qstore.errors import FormatError, InvalidInput
from qstore.formats import ALL_FORMATS, FORMATS, Revision, revisions_by_id, supported_markers
from qstore.migrate.activity import is_behind, refuse_misplaced, with_activity
from qstore.migrate.faults import Note, faults_of
from qstore.migrate.goals import load_runner, prepare_downgrade, upgrade_stores
from qstore.migrate.lock import run_locked
from qstore.migrate.parts import (
    Parts,
    check_formats,
    check_naming,
    check_stores,
    default_parts,
    naming_for,
    parts_of,
    revision_to_create,
    translated,
)
from qstore.migrate.renaming import add_prefix
from qstore.naming import SERVER, Naming
from qstore.validation import check_choice

__all__ = [
    "AsyncBind",
    "Bind",
    "check",
    "check_async",
    "current",
    "current_async",
    "downgrade",
    "downgrade_async",
    "repair",
    "repair_async",
    "sql",
    "stamp",
    "stamp_async",
    "store_of",
    "upgrade",
    "upgrade_async",
    "version_location",
]

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


def upgrade(
    bind: Bind,
    *,
    naming: Naming | None = None,
    stores: Iterable[str] | None = None,
    to: str | None = None,
    formats: Iterable[str] | None = None,
) -> None:
    """Create stores, or upgrade them to the newest revision. What is missing of an existing store is created.

    Everything happens in one transaction. Any number of processes can call this at the same time. `naming`: how the
    tables are named. By default, as `open` names them: as the formats do in a SQLite file, and with the prefix
    `qstore_` on a server. `stores`: the stores and named queues that you have mounted, or else all three stores. A
    native file contains one store, which qstore finds by its tables, or by the file's name (`localkv.sqlite`). `to`:
    upgrade one kind of store, and only to this revision. FormatError if the database belongs to another application.
    Then nothing is changed.

    A store keeps its format, unless `to` names a later one: `to="localkv.v2"`. `formats`: the formats of the stores
    that this call creates. By default, those that you have mounted, or else the first ones.

    The file of a queue also gets the activity store. Other databases get it if it is mounted, or one of `stores`.
    """
    goal, may_rename, wanted = _check_revision(to), naming is None, check_formats(formats)

    def work(connection: Connection, naming: Naming, chosen: Sequence[str]) -> None:
        refuse_misplaced(connection, naming, chosen)
        if goal is None:
            chosen = with_activity(connection, naming, chosen, by_default=stores is None, create=True)
        if may_rename and naming == SERVER:
            for store in chosen:
                add_prefix(connection, store)
        upgrade_stores(connection, naming, chosen, goal, wanted)
        if goal is None and stores is None and is_behind(connection, mount := naming.parent or naming):
            upgrade_stores(connection, mount, ["activity"], None, {})  # workers use it even if it is not mounted

    _change(bind, parts_of(bind, naming, stores, goal), work)


def downgrade(
    bind: Bind,
    *,
    naming: Naming | None = None,
    stores: Iterable[str] | None = None,
    drop_data: bool = False,
    to: str | None = None,
) -> None:
    """Remove from a database what qstore has created. With `to`, undo only the revisions after this one of its store.

    A native file keeps the tables that the format defines, with all rows, so that other programs can go on using it.
    With `drop_data=True` these tables are dropped too. In an application's database and on a server, all tables are
    dropped: InvalidInput, and nothing is changed, if they contain rows and `drop_data` is False. The attempts, the
    totals and the pause of a queue count as its rows. Steps and parked calls count only while their call is a message
    or a dead letter.

    Only `to` changes the format of a store. `to="localkv.v1"` drops the versions of the keys, and keeps all else.
    """
    goal = _check_revision(to)

    def work(connection: Connection, naming: Naming, chosen: Sequence[str]) -> None:
        if goal is None:
            chosen = with_activity(connection, naming, chosen, by_default=stores is None)
        else:
            prepare_downgrade(connection, naming, goal)
            if goal.id == f"{goal.format.marker}.1":  # the first release refuses a file with the revision `activity.v1`
                chosen = with_activity(connection, naming, chosen, by_default=False)
        load_runner().downgrade(connection, naming, chosen, goal, drop_data=drop_data)

    _change(bind, parts_of(bind, naming, stores, goal), work)


def current(bind: Bind, *, naming: Naming | None = None) -> tuple[str, ...]:
    """The revisions in the version table, sorted. If the marker of a store names another format, it decides."""
    naming = translated(bind, naming_for(bind, naming))

    def look(connection: Connection) -> Iterator[str]:
        for store in ALL_FORMATS:
            try:
                revision = inspect_store(connection, naming, store).revision
            except FormatError:
                continue  # a native file contains one store, and the other two do not recognize its tables
            if revision is not None:
                yield revision

    return tuple(sorted(_read(bind, naming, look)))


def check(bind: Bind, *, naming: Naming | None = None, stores: Iterable[str] | None = None) -> tuple[str, ...]:
    """Describe what is wrong with the stores, in one sentence each. Returns nothing if all is well.

    This reads all messages, to compare the side tables with them.
    """
    return tuple(map(str, list_faults(bind, naming, stores)))


def list_faults(bind: Bind, naming: Naming | None, stores: Iterable[str] | None) -> list[Note]:
    """Return the records behind the sentences of `check`."""
    parts = parts_of(bind, naming, stores)

    def look(connection: Connection) -> Iterator[Note]:
        for each, chosen in parts.items():
            meant = with_activity(connection, each, chosen, by_default=stores is None)
            yield from (wrong for store in meant for wrong in faults_of(connection, each, store))

    return _read(bind, next(iter(parts)), look)


def repair(bind: Bind, *, naming: Naming | None = None, stores: Iterable[str] | None = None) -> tuple[str, ...]:
    """Create what is missing of the stores, and rebuild side tables that differ from the messages.

    Returns one sentence for each change. Everything happens in one transaction.
    """
    return tuple(map(str, make_repairs(bind, naming, stores)))


def make_repairs(bind: Bind, naming: Naming | None, stores: Iterable[str] | None) -> list[Note]:
    """Repair the stores, and return the records behind the sentences of `repair`."""

    def work(connection: Connection, naming: Naming, chosen: Sequence[str]) -> list[Note]:
        chosen = with_activity(connection, naming, chosen, by_default=stores is None)
        return [Note(naming, store, done) for store in chosen for done in repair_store(connection, naming, store)]

    return [done for part in _change(bind, parts_of(bind, naming, stores), work) for done in part]


def stamp(bind: Bind, *, naming: Naming | None = None, stores: Iterable[str] | None = None) -> None:
    """Adopt stores that another program has created: add what qstore needs, and record the newest revision.

    FormatError, and nothing is changed, if a table of the format is missing.
    """

    def work(connection: Connection, naming: Naming, chosen: Sequence[str]) -> None:
        for store in chosen:
            if missing := inspect_store(connection, naming, store).missing:
                raise FormatError(
                    "the store is not complete, so it cannot be stamped. migrate.upgrade creates what is missing",
                    found=f"no {', no '.join(sorted(missing))}",
                    supported=supported_markers(store),
                    target=display_name(connection.engine),
                )
        chosen = with_activity(connection, naming, chosen, by_default=stores is None, create=True)
        upgrade_stores(connection, naming, chosen, None, {})

    _change(bind, parts_of(bind, naming, stores), work)


def sql(
    dialect: str = "sqlite",
    *,
    naming: Naming | None = None,
    stores: Iterable[str] | None = None,
    formats: Iterable[str] | None = None,
) -> str:
    """The SQL script that creates stores in an empty database.

    Without `naming`, the tables have the prefix `qstore_`. If you choose a single store for SQLite, the script is for a
    native file, whose tables have no prefix. `formats`: as in `upgrade`.
    """
    check_choice("dialect", dialect, ("sqlite", "postgresql"))
    stores = None if stores is None else check_stores(stores)
    if naming is None and (stores is None or len(stores) != 1):
        naming = SERVER
    naming = check_naming(naming, dialect)
    parts = default_parts(naming) if stores is None else {naming: stores}
    if naming.native and (not parts[naming] or sum(store in FORMATS for store in parts[naming]) > 1):
        raise InvalidInput("stores", f"expected one of {', '.join(FORMATS)} (a native file contains one store)")
    if dialect == "sqlite" and naming.schema is not None:
        raise InvalidInput("naming", f"expected no schema on SQLite, found {naming.schema!r}")
    wanted = check_formats(formats)
    goals = {each: [revision_to_create(each, store, wanted) for store in chosen] for each, chosen in parts.items()}
    script: str = load_runner().sql(dialect, goals)
    return script


class _Awaited(Protocol[P, T_co]):
    def __call__(self, bind: AsyncBind | Engine, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]: ...


def _awaited(function: Callable[Concatenate[Bind, P], T]) -> _Awaited[P, T]:
    """The same function for async binds. It runs in a thread on a file, and through the async driver on a server."""

    async def awaited(bind: AsyncBind | Engine, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run_sync(bind, lambda it: function(it, *args, **kwargs), write_for(kwargs.get("naming")))

    parameters = dict(signature(function).parameters)
    parameters["bind"] = parameters["bind"].replace(annotation="AsyncBind | Engine")
    setattr(awaited, "__signature__", signature(function).replace(parameters=[*parameters.values()]))  # noqa: B010  for help()
    awaited.__name__ = f"{function.__name__}_async"
    awaited.__doc__ = f"As `{function.__name__}`, awaited."
    return awaited


upgrade_async = _awaited(upgrade)
downgrade_async = _awaited(downgrade)
current_async = _awaited(current)
check_async = _awaited(check)
repair_async = _awaited(repair)
stamp_async = _awaited(stamp)


def _check_revision(to: str | None) -> Revision | None:
    return None if to is None else revisions_by_id()[check_choice("to", to, revisions_by_id())]


def _change(bind: Bind, parts: Parts, work: Callable[[Connection, Naming, Sequence[str]], T]) -> list[T]:
    """Call `work` for each naming, all in one transaction."""
    first = next(iter(parts))
    return run_locked(bind, first, parts[first], lambda it: [work(it, *part) for part in parts.items()])


def _read(bind: Bind, naming: Naming, look: Callable[[Connection], Iterable[T]]) -> list[T]:
    with translating_errors(engine_of(bind, naming)), reading(bind, naming) as connection:
        return list(look(connection))
