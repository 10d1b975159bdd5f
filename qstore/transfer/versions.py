"""The versions of keys, which the format `localkv.v2` has and `localkv.v1` lacks."""

import re
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from secrets import token_hex
from typing import Any

from qstore.errors import InvalidInput, short_repr
from qstore.transfer.contents import Content, Line

_VERSION = re.compile("[0-9a-fA-F]{32}")


def _is_valid(version: object) -> bool:
    return isinstance(version, str) and _VERSION.fullmatch(version) is not None


def has_version(table: str, row: Mapping[str, Any]) -> bool:
    """Whether a row is a key of the format `localkv.v2`."""
    return table == "kv" and "version" in row


def valid_version(row: Mapping[str, Any]) -> str:
    """Return the stored version of a key, or a valid replacement for an invalid one, so that an import accepts it.

    A store that was converted by hand can have NULL or any text. The digits are the same at each reading, because a
    copy reads its source again to compare it.
    """
    if _is_valid(row["version"]):
        return str(row["version"])
    return blake2b(ascii((row["key"], row["version"])).encode(), digest_size=16).hexdigest()


def check_version(line: Line, number: int, file: str) -> None:
    """Raise InvalidInput if a line of a file has a key with a damaged version."""
    if has_version(line.table, line.row) and not _is_valid(line.row["version"]):
        raise InvalidInput(
            "file",
            f"line {number:,} of {file} is damaged: expected 32 hex digits as the version of the key"
            f" {short_repr(line.row['key'])}, found {short_repr(line.row['version'])}. Export the stores again",
        )


class Conversion:
    """Adds or removes the versions of keys if the target's localkv has another format than the source's."""

    def __init__(self, source: Mapping[str, Content], target: Mapping[str, Content]) -> None:
        self._differing = [name for name in source if source[name].format != target[name].format]
        self._losing = [name for name in self._differing if source[name].format and source[name].rows]

    def for_target(self, line: Line) -> Line:
        """Return a row with the columns of the target: with a new version, or without its version."""
        if line.store not in self._differing:
            return line
        if has_version(line.table, line.row):
            return _without_version(line)
        return line._replace(row={**line.row, "version": token_hex(16)})

    def comparable(self, lines: Iterable[Line]) -> Iterator[Line]:
        """Yield rows of the source or the target with the columns that both have."""
        return (_without_version(line) if line.store in self._differing else line for line in lines)

    def warnings(self) -> list[str]:
        """Return a sentence for each store whose versions the target has lost."""
        return [
            f"{name}: the versions of the keys were left out, because the target has the format localkv.v1. To keep"
            " them, use a new target, or one in the format localkv.v2"
            for name in self._losing
        ]


def _without_version(line: Line) -> Line:
    return line._replace(row={name: value for name, value in line.row.items() if name != "version"})
