import pytest

from tests.fields.engines import engine_on
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive


@pytest.fixture(params=["sqlite", exhaustive("turso"), POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    """An empty database of each kind."""
    with engine_on(request.param, tmp_path / "host.sqlite") as engine:
        yield engine
