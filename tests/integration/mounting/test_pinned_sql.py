"""The SQL of each conversion is stored in the indexes of applications. Other SQL would no longer use these indexes.

If a change is meant, add an upgrade step that says which indexes must be created again, and then change the digests.
"""

from hashlib import sha256

import pytest
from sqlalchemy import MetaData, make_url

import qstore
from qstore.orm.fields import ConvertedField, convert

stores = qstore.mount(MetaData())

DOCUMENTS = {
    "localqueue": stores.QueueMessage.payload,
    "transport": stores.TransportMessage.payload,
    "localkv": stores.KvEntry.value_json,
}
DATABASES = {
    "SQLite": ("sqlite://", (3, 35)),
    "PostgreSQL 14": ("postgresql+psycopg://", (14,)),
    "PostgreSQL 16": ("postgresql+psycopg://", (16,)),
    "MySQL": ("mysql+pymysql://", (8, 0)),
}
PATHS = [(), ("order",), ("items", 0, -1), (("items", -2, "id"),)]

DIGESTS = {
    "SQLite": {
        "as_string": "615e53d765a5",
        "as_integer": "63a05f91df26",
        "as_float": "56eccc67cae2",
        "as_numeric": "b5cacae0d57b",
        "as_boolean": "288ccfe05100",
    },
    "PostgreSQL 14": {
        "as_string": "175edd9f4546",
        "as_integer": "29d91a947d35",
        "as_float": "a45dc0509a73",
        "as_numeric": "ff03454a5eef",
        "as_boolean": "1f5a5509ac77",
    },
    "PostgreSQL 16": {
        "as_string": "ee64d197d596",
        "as_integer": "d97e882c8cd2",
        "as_float": "63baeaa7cfa4",
        "as_numeric": "0f6999b5ad0e",
        "as_boolean": "95179bf68a9b",
    },
    "MySQL": {
        "as_string": "f477f3f6a6a5",
        "as_integer": "497ba25b96aa",
        "as_float": "ab015b247d63",
        "as_numeric": "a91772c8ee85",
        "as_boolean": "2697cc66b7df",
    },
}


def sql_of(database, conversion):
    """Return the SQL for each kind of document and path, as it stands in CREATE INDEX."""
    url, version = DATABASES[database]
    dialect = make_url(url).get_dialect()()
    dialect.server_version_info = version
    arguments = (10, 2) if conversion == "as_numeric" else ()
    fields = [ConvertedField(path, conversion, arguments) for path in PATHS]
    expressions = [convert(document, field) for document in DOCUMENTS.values() for field in fields]
    options = {"include_table": False, "literal_binds": True}
    return "\n".join(str(expression.compile(dialect=dialect, compile_kwargs=options)) for expression in expressions)


def digest_of(sql):
    return sha256(" ".join(sql.split()).encode()).hexdigest()[:12]


@pytest.mark.parametrize("database", DIGESTS)
def test_the_sql_of_each_conversion_stays_as_it_was_released(database):
    found = {conversion: digest_of(sql_of(database, conversion)) for conversion in DIGESTS[database]}
    assert found == DIGESTS[database]
