"""Connections through PgBouncer in transaction pooling, where each transaction can run in another server session.

So qstore prepares no statements there, and changes no setting of a session. Otherwise, the statement would be missing
in the next session, and other clients would get the setting.
"""

from typing import Any

from sqlalchemy import URL

from qstore.errors import InvalidInput, short_repr

PARAMETER = "pgbouncer"
"""The query parameter that marks a URL as one of PgBouncer: `postgresql://…/app?pgbouncer=true`."""


def pooled_url(url: URL) -> URL:
    """Return the URL with `pgbouncer=true` added. InvalidInput for a file."""
    if url.get_backend_name() != "postgresql":
        raise InvalidInput("pooled", f"expected the URL of PgBouncer, found {short_repr(url.database)}")
    return url.update_query_dict({PARAMETER: "true"})


def is_pooled(url: URL) -> bool:
    """Whether a URL has `pgbouncer=true`."""
    value = url.query.get(PARAMETER, "false")
    if value not in ("true", "false"):
        raise InvalidInput(
            "target", f"expected {PARAMETER}=true or {PARAMETER}=false in the URL, found {short_repr(value)}"
        )
    return value == "true"


def without_parameter(url: URL) -> URL:
    """Return the URL without the parameter `pgbouncer`, which the driver would refuse."""
    return url.difference_update_query([PARAMETER])


def pooled_engine_arguments(url: URL, *, read_only: bool) -> dict[str, Any]:
    """Return the arguments of `create_engine`. They change nothing in a session that outlives a transaction."""
    if url.get_driver_name() == "asyncpg":
        # An unnamed statement is sent again with each execution. SQLAlchemy would otherwise cache the statement.
        connect_args: dict[str, Any] = {
            "statement_cache_size": 0,
            "prepared_statement_cache_size": 0,
            "prepared_statement_name_func": str,
        }
    else:
        connect_args = {"prepare_threshold": None}
    return {
        "url": without_parameter(url),
        "connect_args": connect_args,
        "execution_options": {"qstore_pooled": True, "postgresql_readonly": read_only},
    }


def load_array_types(connection: Any, _record: object) -> None:
    """Let asyncpg read the types of arrays from the server, in a transaction.

    asyncpg turns `jit` off meanwhile. Without a transaction, it could restore the setting in another session.
    """
    cursor = connection.cursor()
    cursor.execute("SELECT CAST(NULL AS int[]), CAST(NULL AS bigint[]), CAST(NULL AS float8[]), CAST(NULL AS bytea[])")
    cursor.close()
    connection.rollback()
