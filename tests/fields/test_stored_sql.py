"""The SQL of a conversion never changes: indexes store it, and a query uses an index only if its SQL is the same."""

from hashlib import sha256

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql, sqlite

import qstore

stores = qstore.mount(sa.MetaData())
FIELDS = [
    stores.QueueMessage.payload["a"],
    stores.TransportMessage.payload["data"]["a"],
    stores.KvEntry.value_json["a", 0],
]
DATABASES = [(sqlite, (3, 35)), (postgresql, (15,)), (postgresql, (16,)), (mysql, (8, 0))]
DIGESTS = {
    "as_string": "026cfae3dec2",
    "as_integer": "8c44fcb8a0fc",
    "as_float": "30eec9517f85",
    "as_numeric": "96ff0531a5c0",
    "as_boolean": "e9e33fd892f9",
    "as_uuid": "9f72e72b7bc1",
}


def digest_of(conversion):
    arguments = (10, 2) if conversion == "as_numeric" else ()
    digest = sha256()
    for module, version in DATABASES:
        dialect = module.dialect()
        dialect.server_version_info = version
        for field in FIELDS:
            sql = getattr(field, conversion)(*arguments).compile(dialect=dialect)
            digest.update(str(sql).encode())
    return digest.hexdigest()[:12]


@pytest.mark.parametrize("conversion", DIGESTS)
def test_a_conversion_has_the_sql_of_its_first_release(conversion):
    assert digest_of(conversion) == DIGESTS[conversion]
