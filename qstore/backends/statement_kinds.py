"""`classify`, the only function that reads the text of an application's statement. `tracking.py` uses the results."""

import re
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple


class Kind(Enum):
    """The effect of a statement, judged by its first words."""

    READ = auto()
    ROWS = auto()
    """The statement changes as many rows as its `rowcount` says."""
    HIDDEN_ROWS = auto()
    """The statement can change rows that it does not count: a procedure, or a write inside WITH."""
    SCHEMA = auto()
    TEMPORARY_TABLE = auto()
    """The statement creates a temporary table."""
    SAVEPOINT = auto()
    RELEASE = auto()
    ROLLBACK_TO = auto()
    END = auto()
    """The statement commits the transaction, or rolls it back."""
    OTHER = auto()


class Classified(NamedTuple):
    """The facts about a statement."""

    kind: Kind
    may_write: bool
    """False only for the statements that are known to write nothing, unless a function in them does."""
    name: str | None
    """The savepoint, or the table that the statement changes, in lower case and without a schema."""
    commits_on_mysql: str | None
    """The words for which MySQL would commit the open transaction."""
    calls_function: bool


_GAP = r"(?:[\s(@]|/\*M?!\d*|/\*.*?\*/|(?:--|#)[^\n]*)*+"
"""White space and comments. MySQL runs the text of a comment that begins with `/*!`."""

_FIRST_WORDS = re.compile(rf"{_GAP}(\w*)" * 4, re.DOTALL)
_QUOTED = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_WRITE = re.compile(r"\b(INSERT|DELETE|MERGE|REPLACE\s+INTO|(?<!FOR\s)(?<!KEY\s)UPDATE)\s", re.IGNORECASE)
_TABLE = re.compile(
    r"""\b(?:INTO|UPDATE|FROM|TABLE|VIEW|ON|TRUNCATE|COPY)\s+(?:(?:OR\s+\w+|IF|NOT|EXISTS|ONLY|IGNORE|TABLE)\s+)*
    (?:["`]?\w+["`]?\.)?["`]?(\w+)""",
    re.IGNORECASE | re.VERBOSE,
)
_LAST_WORD = re.compile(r"(\w+)\W*$")
_PARENTHESIS = re.compile(r"(?<!%)\(")
"""Each call of a function has one. A placeholder such as `%(name)s` does not count."""

_SCHEMA = ("ALTER", "CREATE", "DROP", "RENAME", "TRUNCATE", "GRANT", "REVOKE")
_KINDS = {
    **dict.fromkeys(("SELECT", "SHOW", "DESCRIBE", "EXPLAIN", "SET", "USE", "XA"), Kind.READ),
    **dict.fromkeys(("INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE", "COPY", "LOAD"), Kind.ROWS),
    **dict.fromkeys(("CALL", "DO", "EXECUTE"), Kind.HIDDEN_ROWS),
    **dict.fromkeys((*_SCHEMA, "COMMENT", "REFRESH"), Kind.SCHEMA),
    **dict.fromkeys(("COMMIT", "END", "ROLLBACK", "ABORT"), Kind.END),
    "SAVEPOINT": Kind.SAVEPOINT,
    "RELEASE": Kind.RELEASE,
}
SAVEPOINTS = (Kind.SAVEPOINT, Kind.RELEASE, Kind.ROLLBACK_TO)
_COMMITS_ON_MYSQL = {*_SCHEMA, "BEGIN", "START", "COMMIT", "LOCK", "ANALYZE", "CHECK", "OPTIMIZE", "REPAIR", "FLUSH"}

_LONGEST_CACHED = 4000

_WITHOUT_TEXT = Classified(Kind.HIDDEN_ROWS, may_write=True, name=None, commits_on_mysql=None, calls_function=True)


def classify(statement: str | None) -> Classified:
    """Return the facts about a statement. None stands for an object of the driver, such as psycopg's `Composed`."""
    if statement is None:
        return _WITHOUT_TEXT
    return _classify(statement) if len(statement) > _LONGEST_CACHED else _cached(statement)


def _classify(statement: str) -> Classified:
    found = _FIRST_WORDS.match(statement)
    words = [word.upper() for word in found.groups()] if found else [""]
    kind = _kind(words, statement)
    is_harmless = kind is Kind.READ or kind in SAVEPOINTS or words[0] == "ROLLBACK"
    calls_function = _PARENTHESIS.search(statement) is not None
    return Classified(kind, not is_harmless, _name(kind, statement), _committing_words(words), calls_function)


_cached = lru_cache(maxsize=1000)(_classify)


def _kind(words: list[str], statement: str) -> Kind:
    match words:
        case ["WITH", *_]:
            return Kind.HIDDEN_ROWS if _WRITE.search(_QUOTED.sub(" ", statement)) else Kind.READ
        case ["DO", word, *_] if word not in ("", "LANGUAGE"):  # MySQL's expression, and no block of PostgreSQL
            return Kind.OTHER
        case ["ROLLBACK", *others] if "TO" in others:
            return Kind.ROLLBACK_TO
        case ["CREATE", *others] if _is_temporary(others):
            return Kind.TEMPORARY_TABLE
    return _KINDS.get(words[0], Kind.OTHER)


def _is_temporary(words: list[str]) -> bool:
    significant = [word for word in words if word not in ("OR", "REPLACE", "LOCAL", "GLOBAL")]
    return significant[:1] in (["TEMP"], ["TEMPORARY"])


def _name(kind: Kind, statement: str) -> str | None:
    found = None
    if kind in SAVEPOINTS:
        found = _LAST_WORD.search(statement)
    elif kind in (Kind.ROWS, Kind.SCHEMA, Kind.TEMPORARY_TABLE):
        found = _TABLE.search(statement)
    return found and found[1].lower()


def _committing_words(words: list[str]) -> str | None:
    match words:
        case ["CREATE" | "DROP", "TEMPORARY", *_] | ["CREATE", "OR", "REPLACE", "TEMPORARY"] | ["BEGIN", "NOT", *_]:
            return None
        case ["SET", "AUTOCOMMIT", *_] | ["SET", "SESSION", "AUTOCOMMIT", _]:
            return "SET autocommit"
    return words[0] if words[0] in _COMMITS_ON_MYSQL else None
