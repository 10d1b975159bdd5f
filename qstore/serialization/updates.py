"""Carries the stored fields that a type does not know over to an updated value. Newer code can have written them."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from pydantic import TypeAdapter
from pydantic_core import from_json, to_json

from qstore.serialization.unknown_fields import Path, decode_alike, is_read, part_at


class _Field(NamedTuple):
    old_path: Path
    """The path of its object in the stored JSON."""
    new_path: Path
    """The path of its object in the new JSON."""
    name: str
    value: Any


class UnknownFields:
    """The fields of stored JSON that its decoded value lacks. Create this before anything can change that value."""

    def __init__(self, stored: bytes, value: object, adapter: TypeAdapter[Any]) -> None:
        self._stored = stored
        self._class = type(value)
        self._adapter = adapter
        try:
            self._known = adapter.dump_json(value, warnings=False)
        except ValueError:  # a serializer or a computed field refuses the old value, which the update can mend
            self._known = stored

    def added_to(self, dumped: bytes, value: object) -> bytes:
        """Return the JSON of a new value, with the unknown fields of the top level and of unchanged nested objects.

        A field is left out if the type has read it, or if it would change the decoded value. The former name of a
        renamed field would otherwise stay with an outdated value.
        """
        if self._known == self._stored or type(value) is not self._class:
            return dumped
        by_name: dict[str, list[_Field]] = {}
        for field in _unknown(from_json(self._stored), from_json(self._known), from_json(dumped), (), ()):
            by_name.setdefault(field.name, []).append(field)
        kept = dumped
        for name, fields in by_name.items():
            if is_read(self._stored, [(*field.old_path, name) for field in fields], self._adapter):
                continue
            extended = _with_fields(kept, fields)
            if decode_alike(dumped, extended, self._adapter):
                kept = extended
        return kept


def _unknown(stored: Any, known: Any, new: Any, old_path: Path, new_path: Path) -> Iterator[_Field]:
    """Yield the fields to keep. `known` is what the type would write for `stored`."""
    if stored == known or not (type(stored) is type(known) is type(new)):
        return
    if isinstance(stored, dict):
        is_same_object = not new_path or known == new
        for name, part in stored.items():
            if name in known and name in new:
                yield from _unknown(part, known[name], new[name], (*old_path, name), (*new_path, name))
            elif is_same_object and name not in known and name not in new:
                yield _Field(old_path, new_path, name, part)
    elif isinstance(stored, list) and len(stored) == len(known):
        for old, position in _unchanged_items(known, new):
            yield from _unknown(stored[old], known[old], new[position], (*old_path, old), (*new_path, position))


def _unchanged_items(old: list[Any], new: list[Any]) -> Iterator[tuple[int, int]]:
    """Yield the old and the new position of each item that is in both lists. Equal items keep their order."""
    old_positions: dict[bytes, list[int]] = {}
    for position in reversed(range(len(old))):
        old_positions.setdefault(to_json(old[position]), []).append(position)
    for position, item in enumerate(new):
        if candidates := old_positions.get(to_json(item)):
            yield candidates.pop(), position


def _with_fields(dumped: bytes, fields: list[_Field]) -> bytes:
    data = from_json(dumped)
    for field in fields:
        part_at(data, field.new_path)[field.name] = field.value
    return to_json(data)
