"""Lets a session refuse the writes of mapped objects that would leave a store inconsistent."""

from typing import Any, Never

from sqlalchemy import Connection, event, inspect
from sqlalchemy.orm import InstanceState, Mapper

from qstore.errors import InvalidInput


def guard_transport(message: type, group: type) -> None:
    """Refuse the writes that would leave a message without the row of its group. No claim finds such a message."""
    event.listen(message, "before_insert", _before_insert_of_message, raw=True)
    event.listen(message, "before_update", _before_update_of_message, raw=True)
    event.listen(group, "before_delete", _before_delete_of_group, raw=True)


def guard_versions(entry: type) -> None:
    """Refuse to change a key of `localkv.v2` without its version. An outdated `if_version=` would still match."""
    event.listen(entry, "before_update", _before_update_of_entry, raw=True)


def _before_insert_of_message(*_: object) -> None:
    _refuse("add a message of a transport, because it would never be delivered", "publish")


def _before_update_of_message(_mapper: Mapper[Any], _connection: Connection, state: InstanceState[Any]) -> None:
    if "group_id" in _changed(state):
        _refuse("move a message to another group, because it would never be delivered", "delete and publish")


def _before_delete_of_group(*_: object) -> None:
    _refuse("delete a group, because a message without its group would never be delivered", "delete or purge")


def _before_update_of_entry(mapper: Mapper[Any], connection: Connection, state: InstanceState[Any]) -> None:
    changed = _changed(state)
    if not changed or "version" in changed:
        return
    table: Any = mapper.local_table  # a migration can have converted the table, so its class can lack the column
    columns = inspect(connection).get_columns(table.name, connection.schema_for_object(table))
    if any(column["name"] == "version" for column in columns):
        _refuse("change a key of localkv.v2, because its version would stay", "put or touch")


def _changed(state: InstanceState[Any]) -> set[str]:
    return {attribute.key for attribute in state.attrs if attribute.history.has_changes()}


def _refuse(write: str, methods: str) -> Never:
    raise InvalidInput("session", f"a session cannot {write}. Use {methods} of the store's repository")
