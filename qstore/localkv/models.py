"""Mapped classes for the tables of the key-value store. Use them only for reading, with `select()`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sqlalchemy import BigInteger, Integer, LargeBinary, Text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.types import TypeEngine

# With this collation, PostgreSQL compares keys by their bytes, as SQLite does.
KEY: TypeEngine[str] = Text().with_variant(Text(collation="C"), "postgresql")


class KvBase(DeclarativeBase):
    """Declarative base of the key-value store's tables."""


class KvMeta(KvBase):
    """The format marker: the row `('format', 'localkv.v1')`."""

    __tablename__ = "meta"

    key: Mapped[str] = mapped_column(KEY, primary_key=True, nullable=True)
    value: Mapped[str] = mapped_column(Text)


class KvEntry(KvBase):
    """A key with its value. An expired key can remain in the table until it is deleted."""

    __tablename__ = "kv"

    key: Mapped[str] = mapped_column(KEY, primary_key=True, nullable=True)
    value: Mapped[bytes] = mapped_column(LargeBinary)
    expires_at: Mapped[int | None] = mapped_column(BigInteger().with_variant(Integer(), "sqlite"))
    """The expiry in epoch milliseconds. The key is expired if `expires_at <= now`. NULL if it never expires."""

    if TYPE_CHECKING:
        version: Mapped[str]
        """Only in the class of a mount with the format `localkv.v2`."""


class KvBaseV2(DeclarativeBase):
    """Declarative base of the tables in the format `localkv.v2`, which have the same names as in `localkv.v1`."""


class KvMetaV2(KvBaseV2):
    """The format marker: the row `('format', 'localkv.v2')`."""

    __tablename__ = "meta"

    key: Mapped[str] = mapped_column(KEY, primary_key=True, nullable=True)
    value: Mapped[str] = mapped_column(Text)


class KvEntryV2(KvBaseV2):
    """A key with its value in the format `localkv.v2`: the columns of `KvEntry`, and a version."""

    __tablename__ = "kv"

    key: Mapped[str] = mapped_column(KEY, primary_key=True, nullable=True)
    value: Mapped[bytes] = mapped_column(LargeBinary)
    expires_at: Mapped[int | None] = mapped_column(BigInteger().with_variant(Integer(), "sqlite"))
    version: Mapped[str] = mapped_column(Text)
    """32 hex digits, new after each write. `if_version=` takes the token of `get_entry`, and not this text."""
