"""Stored bytes as text in a query."""

from sqlalchemy import Boolean, Text

from qstore.orm import mysql
from qstore.orm.functions import define

_NEXT = "[89ab]."
_CHARACTERS_IN_HEX = (
    "0[^0]",
    "[1-7].",
    f"(?:c[^01]|d.){_NEXT}",
    f"(?:e0[ab].|ed[89].|e[^0d]{_NEXT}){_NEXT}",
    f"(?:f0[9ab].|f48.|f[1-3]{_NEXT}){_NEXT}{_NEXT}",
)

# The first test is a short cut for plain ASCII.
_ON_POSTGRESQL = f"""octet_length(encode(<0>, 'escape')) = length(<0>)
    OR encode(<0>, 'hex') ~ '^(?:{"|".join(_CHARACTERS_IN_HEX)})*$'"""


def _without_lookalikes(text: str) -> str:
    """GLOB reads a stray byte as U+0080 to U+00BF, or as U+FFFD. So these characters must be replaced first."""
    return f"replace(replace({text}, char(65533), ''), CAST(x'c2' AS TEXT), CAST(x'c3' AS TEXT))"


_STRAY_BYTE = "'*[' || char(128, 45, 191, 65533) || ']*'"
_ON_SQLITE = f"""instr(CAST(<0> AS BLOB), x'00') = 0
    AND {_without_lookalikes("CAST(<0> AS TEXT)")}
        NOT GLOB {_STRAY_BYTE}"""


def has_stray_bytes(text: str) -> str:
    """Return SQLite's condition for a text that is not UTF-8. The first test is a short cut."""
    return f"{text} GLOB {_STRAY_BYTE} AND {_without_lookalikes(text)} GLOB {_STRAY_BYTE}"


# MariaDB also converts surrogates, which the driver cannot decode. Only MariaDB runs the comment.
_SURROGATE = b"\xed[\xa0-\xbf]"
_ON_MYSQL = f"""CAST(CONVERT(<0> USING utf8mb4) AS BINARY) = <0> AND locate(x'00', <0>) = 0
    /*M! AND <0> NOT REGEXP _binary x'{_SURROGATE.hex()}' */"""

is_text = define(Boolean(), _ON_SQLITE, _ON_POSTGRESQL, _ON_MYSQL)
"""Whether bytes are UTF-8 without NUL."""

as_text = define(Text(), "CAST(<0> AS TEXT)", "convert_from(<0>, 'UTF8')", mysql.exact("<0>"))
"""Decodes bytes. On PostgreSQL, it fails unless `is_text` is true."""

searchable = define(Text(), "CAST(<0> AS TEXT)", "encode(<0>, 'escape')", "<0>")
"""Any bytes in a form in which a text can be searched. On PostgreSQL, a backslash begins each byte beyond ASCII."""
