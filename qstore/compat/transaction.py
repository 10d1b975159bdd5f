"""The private names of `transaction`, the package with the transaction managers of zope.sqlalchemy."""

from __future__ import annotations

from typing import Any

from qstore.compat.missing import missing_name_error


def resources_of(transaction: Any) -> list[Any]:
    """Return the data managers that have joined a transaction. There is no public way to list them."""
    try:
        resources: list[Any] = transaction._resources
    except AttributeError as error:
        feature = "atomic tasks with zope.sqlalchemy"
        raise missing_name_error("transaction", "Transaction._resources", feature, "use atomic=False") from error
    return resources
