"""Names of tables and indexes: without a prefix in a store's own file, with a prefix in any other database."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from sqlalchemy import MetaData

from qstore.common.scalars import plain_text
from qstore.errors import InvalidInput, InvalidType, short_repr

MYSQL = ("mysql", "mariadb")
"""The names of SQLAlchemy's dialects for MySQL and MariaDB. The first one connects to both servers."""

TURSO_INTERNAL = "__turso_internal_"
"""Prefix of turso's internal tables. turso creates one for each AUTOINCREMENT."""

# PostgreSQL truncates names after 63 bytes. The longest name after a prefix is "localqueue_idx_messages_visible" (31).
_LONGEST_PREFIX = 30
PREFIX = re.compile(rf"[A-Za-z_][A-Za-z0-9_]{{0,{_LONGEST_PREFIX - 1}}}")
QUEUE_NAME = re.compile(r"[a-z][a-z0-9_]{0,19}")
_SCHEMA = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,62}")


@dataclass(frozen=True, slots=True)
class Naming:
    """The names of the tables and indexes of the stores.

    You rarely create one: pass `tasks.stores.naming`, or `naming` of the result of `mount`. Create one to reach mounted
    stores without the application's models, for example with `open_view`.

    Args:
        prefix: Up to 30 ASCII letters, digits and underscores, and no digit first. The names are then
            `<prefix><store>_<name>`, and a database can contain all stores. With None (`qstore.NATIVE`), the names are
            those of the file formats (`messages`, `kv`, …), and a file can contain only one store.
        schema: The schema on PostgreSQL, or the database on MySQL: up to 63 such characters. By default, the
            connection decides.

    Raises:
        InvalidInput: The prefix or the schema is not such a name.

    Example:
        ```python
        naming = qstore.Naming("shop_", schema="jobs")
        assert naming.for_queue("mails").name("localqueue", "messages") == "shop_mails_localqueue_messages"
        ```
    """

    prefix: str | None = None
    schema: str | None = None
    metadata: MetaData | None = field(default=None, compare=False, repr=False)
    """The metadata on which `mount` mapped the tables. A Session with several engines uses it to choose the engine."""
    queue: str | None = field(default=None, compare=False, repr=False, kw_only=True)
    """The name of the queue, if this naming comes from `for_queue`. Otherwise None."""
    parent: Naming | None = field(default=None, compare=False, repr=False, kw_only=True)
    """The naming of the mount, if this naming comes from its `for_queue`. Otherwise None."""

    def __post_init__(self) -> None:
        for name, value, pattern in (("prefix", self.prefix, PREFIX), ("schema", self.schema, _SCHEMA)):
            if value is None:
                continue
            if not isinstance(value, str):
                raise InvalidType.of(name, value, "str")
            if not pattern.fullmatch(value):
                raise InvalidInput(
                    name,
                    f"expected ASCII letters, digits and underscores ({pattern.pattern}), found {short_repr(value)}",
                )
            object.__setattr__(self, name, plain_text(value))

    @property
    def native(self) -> bool:
        """Whether the names have no prefix."""
        return self.prefix is None

    @property
    def version_table(self) -> str:
        """The name of qstore's Alembic version table. Alembic's default name belongs to the application."""
        return f"{'qstore_' if self.prefix is None else self.prefix}alembic_version"

    def translated(self, execution_options: Mapping[str, Any]) -> Naming:
        """Return the naming in the schema to which the `schema_translate_map` of an engine or connection moves it."""
        schema = (execution_options.get("schema_translate_map") or {}).get(self.schema, self.schema)
        if schema == self.schema:
            return self
        return replace(self, schema=schema, parent=self.parent and self.parent.translated(execution_options))

    def for_queue(self, name: str) -> Naming:
        """Return the naming of a named queue, with the prefix `<prefix><name>_`. A native naming gets no prefix.

        Args:
            name: Up to 20 lower-case ASCII letters, digits and underscores, beginning with a letter.

        Raises:
            InvalidInput: The name is invalid, or the prefix and the name together have more than 29 characters.
        """
        name = check_queue_name("name", name)
        prefix = None if self.prefix is None else f"{self.prefix}{name}_"
        if prefix is not None and len(prefix) > _LONGEST_PREFIX:
            raise InvalidInput(
                "name",
                f"expected at most {_LONGEST_PREFIX - 1} characters in the prefix and the name of a queue together,"
                f" found {len(prefix) - 1} in {self.prefix!r} and {name!r}. Shorten one of them",
            )
        return Naming(prefix, self.schema, self.metadata, queue=name, parent=self)

    def mounted_stores(self) -> tuple[str, ...]:
        """Return the kinds of the stores that `mount` has added with this naming. Empty if there is no metadata."""
        return tuple(store for naming, store in self._mounted() if naming == self)

    def mounted_queues(self) -> tuple[tuple[Naming, str], ...]:
        """Return the naming and the store of each named queue that `mount` has added under this naming."""
        return tuple((naming, store) for naming, store in self._mounted() if naming.parent == self)

    def mounted_format(self, store: str) -> str | None:
        """Return the marker of the format that `mount` has asked for with `formats`, or None."""
        for table in () if self.metadata is None else self.metadata.tables.values():
            if table.info.get("qstore") == (self, store):
                return table.info.get("qstore_format")
        return None

    def _mounted(self) -> list[tuple[Naming, str]]:
        tables = () if self.metadata is None else self.metadata.tables.values()
        return list(dict.fromkeys(table.info["qstore"] for table in tables if "qstore" in table.info))

    def name(self, store: str, name: str) -> str:
        """Return the unquoted name of a table or index of a store."""
        return name if self.prefix is None else f"{self.prefix}{store}_{name}"

    def of(self, store: str, dialect: str = "") -> Names:
        """Return the quoted names of one store's tables and indexes, for its SQL statements.

        `dialect` is the name of SQLAlchemy's dialect. Only MySQL and MariaDB need it, because they have other quotes.
        """
        return Names(self, store, "`" if dialect in MYSQL else '"')


@dataclass(frozen=True, slots=True)
class Names:
    """The quoted names of one store. In a statement, `{kv}` is replaced by the name of the table `kv`."""

    naming: Naming
    store: str
    quote: str = '"'

    def render(self, statement: str) -> str:
        """Replace each `{name}` in a statement with the quoted name of this table or index. Values are not rendered."""
        return statement.format_map(self)

    def __getitem__(self, name: str) -> str:
        bare = self.naming.name(self.store, name)
        quote = self.quote
        is_bare = self.naming.native and quote == '"'  # on MySQL, `groups` is a reserved word
        quoted = bare if is_bare else f"{quote}{bare}{quote}"
        if self.naming.schema is None or name.startswith("idx_"):
            return quoted  # a server allows no schema in the name of a new index
        return f"{quote}{self.naming.schema}{quote}.{quoted}"


NATIVE = Naming()
"""The names in a store's own SQLite file."""

SERVER = Naming("qstore_")
"""The names in a server's database that was opened by URL. It can contain all stores and other tables."""


def check_queue_name(field: str, name: str) -> str:
    """Check the name of a queue, which becomes a part of the names of tables and files."""
    if not isinstance(name, str):
        raise InvalidType.of(field, name, "the name of a queue (str)")
    if not QUEUE_NAME.fullmatch(name):
        raise InvalidInput(
            field,
            "expected the name of a queue: a lower-case ASCII letter, and then up to 19 such letters, digits and"
            f" underscores ({QUEUE_NAME.pattern}), found {short_repr(name)}",
        )
    return plain_text(name)


def default_naming(dialect: str, queue: str | None = None) -> Naming:
    """Return the naming that `open` and every call without `naming=` use. With `queue`, that of this named queue."""
    naming = NATIVE if dialect == "sqlite" else SERVER
    return naming if queue is None else naming.for_queue(queue)
