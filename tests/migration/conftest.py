"""Fixtures for tests of migrations on PostgreSQL."""

from collections.abc import Iterator

import pytest
from sqlalchemy import URL, Engine

from tests.support import postgres
from tests.support.postgres_schema import Schema, catalog, engine_on


@pytest.fixture(scope="module")
def upgraded_schema() -> Schema:
    """Return the schema that an upgrade creates in an empty database."""
    return catalog(postgres.database())


@pytest.fixture
def url() -> URL:
    """Create a database without tables."""
    return postgres.empty_database()


@pytest.fixture
def engine(url: URL) -> Iterator[Engine]:
    with engine_on(url) as engine:
        yield engine
