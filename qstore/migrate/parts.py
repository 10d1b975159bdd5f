"""Resolves the arguments `naming`, `stores` and `formats` of the functions in `qstore.migrate`."""

from collections.abc import Iterable, Mapping, Sequence

from qstore.backends.binds import Bind, engine_of, resolve
from qstore.backends.database.errors import display_name, opened_path
from qstore.backends.files import store_in_file
from qstore.backends.sqlite.probe import on_turso
from qstore.common.validation import check_choice, check_list
from qstore.errors import InvalidInput, InvalidType
from qstore.formats import ALL_FORMATS, FORMATS, Format, Revision, formats_by_marker, formats_of, newest
from qstore.formats.naming import Naming, default_naming

Parts = dict[Naming, Sequence[str]]
"""The kinds of stores that a migration covers, by their naming. Each named queue has a naming of its own."""


def parts_of(bind: Bind, naming: Naming | None, stores: Iterable[str] | None, goal: Revision | None = None) -> Parts:
    """Return the stores that a migration with these arguments covers. `goal` is the revision of the argument `to`."""
    naming = naming_for(bind, naming)
    if goal is not None:
        if stores is not None and goal.store not in check_list("stores", stores, goal.store):
            raise InvalidInput("stores", f"expected {goal.store}, to which the revision {goal.id} belongs")
        of_kind = [part for part, chosen in _mounted(naming).items() if goal.store in chosen and stores is None]
        parts: Parts = dict.fromkeys(of_kind or [naming], (goal.store,))
    elif stores is not None:
        parts = {naming: check_stores(stores)}
    elif naming.native:
        return {naming: (_native_store(bind),)}
    else:
        parts = default_parts(naming)
    return {translated(bind, part): chosen for part, chosen in parts.items()}


def _mounted(naming: Naming) -> Parts:
    """The stores and named queues that are mounted under a naming."""
    parts: Parts = {naming: stores} if (stores := naming.mounted_stores()) else {}
    parts.update((part, (store,)) for part, store in naming.mounted_queues())
    return parts


def default_parts(naming: Naming) -> Parts:
    """Return the stores and named queues that are mounted under a naming, or all three stores if there are none."""
    parts = _mounted(naming)
    if not parts and naming.queue is not None:
        raise InvalidInput("stores", f"expected the store of the queue {naming.queue!r}, because it is not mounted")
    return parts or {naming: tuple(FORMATS)}


def _native_store(bind: Bind) -> str:
    """Return the kind of store in a native file. InvalidInput if neither its tables nor its name tell."""
    engine = engine_of(bind)
    path = opened_path(engine) or engine.url.database or ""
    store = store_in_file(path, turso=on_turso(engine.url))
    if store is None:
        raise InvalidInput(
            "stores",
            f"expected one of {', '.join(FORMATS)}: a native file contains one store, and neither the tables nor the"
            f" name of {display_name(engine)} tell which",
        )
    return store


def naming_for(bind: Bind, naming: Naming | None) -> Naming:
    """The given naming, or else the default one for the database of a bind."""
    return check_naming(naming, engine_of(bind, naming).dialect.name)


def translated(bind: Bind, naming: Naming) -> Naming:
    """The naming in the schema to which the `schema_translate_map` of the bind moves it."""
    return naming.translated(resolve(bind, naming).get_execution_options())


def check_naming(naming: Naming | None, dialect: str) -> Naming:
    """Check the argument `naming`. For None, return the default one of a dialect."""
    if naming is None:
        return default_naming(dialect)
    if not isinstance(naming, Naming):
        raise InvalidType.of("naming", naming, "a Naming")
    return naming


def check_stores(stores: Iterable[str]) -> list[str]:
    """Check the argument `stores`."""
    return [
        check_choice("stores", store, ALL_FORMATS)
        for store in check_list("stores", stores, f"some of {', '.join(ALL_FORMATS)}")
    ]


def check_formats(formats: Iterable[str] | None) -> dict[str, Format]:
    """Check the argument `formats`. Returns the format for each store that it names."""
    known = formats_by_marker()
    markers = () if formats is None else check_list("formats", formats, f"some of {', '.join(known)}")
    return {fmt.store: fmt for fmt in (known[check_choice("formats", marker, known)] for marker in markers)}


def revision_to_create(naming: Naming, store: str, formats: Mapping[str, Format]) -> Revision:
    """Return the newest revision for a new store, in the format from `formats`, from `mount`, or else the first one."""
    return newest(store, formats.get(store) or formats_of(store).get(naming.mounted_format(store) or ""))
