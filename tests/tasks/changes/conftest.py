import pytest

from tests.support.watches import temporary_watches
from tests.tasks.changes.shop import Base


@pytest.fixture(autouse=True)
def _own_watches():
    with temporary_watches():
        yield


@pytest.fixture
def watched(each_app):
    """An application with the tables of `shop.py`."""
    Base.metadata.create_all(each_app.engine, checkfirst=False)
    yield each_app
    Base.metadata.drop_all(each_app.engine, checkfirst=False)
