"""Translates the parameters of a URL between libpq (psycopg, psycopg2, psql) and asyncpg."""

import math
import os
from typing import Any
from urllib.parse import urlencode

from sqlalchemy import URL

from qstore.backends.postgresql.pooler import PARAMETER, is_pooled
from qstore.errors import BackendUnsupported, InvalidInput

_CACHES = ("prepared_statement_cache_size", "statement_cache_size")
_ONLY_OF_ASYNCPG = (*_CACHES, "command_timeout", "max_cached_statement_lifetime", "max_cacheable_statement_size")
_ONLY_OF_LIBPQ = (
    *("keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout"),
    *("client_encoding", "fallback_application_name", "sslcompression", "channel_binding", "gssencmode"),
)
_IN_DSN = (
    *("sslmode", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslpassword", "sslnegotiation"),
    *("ssl_min_protocol_version", "ssl_max_protocol_version", "application_name", "options", "dbname"),
)
"""asyncpg knows these parameters of libpq only as a part of its argument `dsn`."""

_NUMBERS = {"connect_timeout": "timeout", "timeout": "timeout", "command_timeout": "command_timeout"}


def for_psycopg(url: URL) -> URL:
    """Return the URL of the same database for psycopg."""
    query = dict(url.query)
    if "ssl" in query:
        mode = _last(url, "ssl").lower()
        query.setdefault("sslmode", {"true": "require", "false": "disable"}.get(mode, mode))
    if "timeout" in query:
        query.setdefault("connect_timeout", str(math.ceil(_number(url, "timeout"))))
    if "database" in query:
        query.setdefault("dbname", query["database"])
    if any(query.get(name) == "0" for name in _CACHES):  # this is how applications prepare asyncpg for PgBouncer
        query.setdefault(PARAMETER, "true")
    translated = url.set(drivername="postgresql+psycopg", query=query)
    return translated.difference_update_query(["ssl", "timeout", "database", *_ONLY_OF_ASYNCPG])


def for_asyncpg(url: URL) -> tuple[URL, dict[str, Any]]:
    """Return the URL without the parameters that asyncpg would refuse, and the arguments that replace them."""
    for name in ("channel_binding", "gssencmode"):
        if url.query.get(name) == "require":
            raise BackendUnsupported(
                f"found {name}=require in the URL, which asyncpg cannot do. Use postgresql+psycopg://, or remove it"
            )
    arguments: dict[str, Any] = {new: _number(url, name) for name, new in _NUMBERS.items() if name in url.query}
    if url.query.get("connect_timeout") == "0":  # no limit for libpq
        arguments["timeout"] = None
    if "statement_cache_size" in url.query:
        arguments["statement_cache_size"] = int(_number(url, "statement_cache_size"))
    if in_dsn := {name: _last(url, name) for name in _IN_DSN if name in url.query}:
        arguments["dsn"] = f"postgresql://?{urlencode(in_dsn)}"
    return url.difference_update_query([*_IN_DSN, *_NUMBERS, *_ONLY_OF_LIBPQ, "statement_cache_size"]), arguments


def given_options(url: URL) -> str:
    """Return the user's options for the session: as in libpq, those of the URL, or else those of PGOPTIONS."""
    return " ".join(url.normalized_query.get("options", ())) or _inherited_options(url)


def _inherited_options(url: URL) -> str:
    """Return PGOPTIONS if qstore has to pass it on. libpq ignores the variable, because qstore has options too."""
    return "" if "options" in url.query or is_pooled(url) else os.environ.get("PGOPTIONS", "")


def chooses_server_by_access(url: URL) -> bool:
    """Whether the driver accepts a server depending on whether a new session there is read-only."""
    return url.query.get("target_session_attrs", os.environ.get("PGTARGETSESSIONATTRS")) in ("read-write", "read-only")


def _last(url: URL, name: str) -> str:
    return url.normalized_query[name][-1]


def _number(url: URL, name: str) -> float:
    text = _last(url, name)
    if not text.replace(".", "", 1).isdecimal():
        raise InvalidInput("target", f"expected a number for the parameter {name} of the URL, found other text")
    return float(text)
