"""The error of a query on an SQL view shows the query as it was written."""

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

import qstore
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

MISSPELT = "SELECT tsak FROM qstore_calls_view"


@mysql_in_ci("app")
@pytest.mark.parametrize("is_by_url", [False, True])
def test_an_error_has_the_query_of_the_user_and_its_usual_class(app, is_by_url):
    pandas = pytest.importorskip("pandas", reason="the extra test-all contains it")
    app.recorder().send(app.engine)
    with app.engine.connect() as connection, pytest.raises(DBAPIError) as usual:
        connection.execute(text("SELECT tsak FROM (SELECT 1 AS task) AS calls"))

    with qstore.open_view(app.engine.url if is_by_url else app.engine) as view:
        with view.engine.connect() as connection, pytest.raises(DBAPIError) as raised:
            connection.execute(text(MISSPELT))
        with pytest.raises((DBAPIError, pandas.errors.DatabaseError), match=MISSPELT) as from_pandas:
            pandas.read_sql(MISSPELT, view.engine)

    assert type(raised.value) is type(usual.value)
    assert raised.value.statement == MISSPELT
    assert len(str(from_pandas.value)) < 1000
