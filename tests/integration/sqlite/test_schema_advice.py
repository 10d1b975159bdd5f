"""An application has a schema on its server, and runs its tests on SQLite."""

import pytest
from sqlalchemy import MetaData, NullPool, create_engine

import qstore


def test_the_refusal_of_a_schema_names_the_map_that_works(tmp_path):
    metadata = MetaData(schema="app")
    stores = qstore.mount(metadata)
    url = f"sqlite:///{tmp_path}/app.sqlite"
    with pytest.raises(qstore.BackendUnsupported) as refusal:
        stores.localkv(create_engine(url, poolclass=NullPool)).put("key", b"value")
    options = {"schema_translate_map": {"app": None}}
    assert f"execution_options={options}" in str(refusal.value)

    engine = create_engine(url, poolclass=NullPool, execution_options=options)
    metadata.create_all(engine)
    stores.localkv(engine).put("key", b"value")
    assert stores.localkv(engine).get("key") == b"value"
