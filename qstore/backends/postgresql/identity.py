"""Lets a statement of qstore reach its tables in a transaction that has changed its role or `search_path`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from sqlalchemy import Connection, text

READ = "SELECT current_setting('role'), current_setting('search_path')"

SET_LOCAL = text("SELECT set_config('role', :role, true), set_config('search_path', :search_path, true)")


class Identity(NamedTuple):
    """The settings that decide which tables a statement finds, and whether it may use them."""

    role: str
    search_path: str


def identity_of(connection: Connection) -> Identity:
    """Read the present settings."""
    return Identity(*connection.exec_driver_sql(READ).one())


@contextmanager
def acting_as(connection: Connection, wanted: Identity, *, keeps_path: bool = False) -> Iterator[bool]:
    """Use other settings in a block, and give whether they differ. Deferred triggers then see the earlier ones again.

    `keeps_path`: the wanted `search_path` comes after the present one. After an error, roll back.
    """
    if (found := identity_of(connection)) == wanted:
        yield False
        return
    if keeps_path:
        wanted = wanted._replace(search_path=", ".join(filter(None, (found.search_path, wanted.search_path))))
    connection.execute(SET_LOCAL, wanted._asdict())
    yield True
    connection.execute(SET_LOCAL, found._asdict())
