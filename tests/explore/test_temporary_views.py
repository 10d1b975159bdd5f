"""The SQL views on the engines of a view.

They have the columns of the DataFrames, and are not stored in the database.
"""

import sqlite3
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("polars", reason="the extra test-all contains it")

import pandas as pd
import polars as pl

from tests.support.backends import ManualClock, parameters
from tests.support.looking import PLACES, filled, view_of

pytestmark = pytest.mark.slow


VIEWS = {"messages": "transport", "groups": "transport", "queue": "localqueue", "keys": "localkv"}


@pytest.mark.parametrize("kind", parameters(PLACES))
def test_sql_views_have_the_columns_and_states_of_the_frames(kind: str, tmp_path: Path) -> None:
    clock = ManualClock(pd.Timestamp.now("UTC").timestamp() - 5)  # the leases of a second have expired by now
    with filled(kind, tmp_path, clock) as backend:
        with view_of(kind, backend) as view:
            for name, store in VIEWS.items():
                query = f"SELECT * FROM qstore_{name}_view ORDER BY 1"
                found = pd.read_sql(query, view.engines[store])
                frame = getattr(view, name)(library="pandas", **({} if name == "groups" else {"payload": "text"}))
                assert list(found.columns) == list(frame.columns)
                key = found.columns[0]  # the frame of the groups has another order
                assert found["state"].tolist() == frame.sort_values(key)["state"].tolist()
                assert len(pl.read_database(query, view.engines[store], infer_schema_length=None)) == len(frame)
            held: Any = pd.read_sql("SELECT * FROM qstore_messages_view WHERE seq = 1", view.engines["transport"])
            assert 40 < held["lease_left"][0] < 61
            wanted = view.messages(library="pandas")["lock_expiry"][0]
            assert abs(pd.to_datetime(held["lock_expiry"][0], utc=True) - wanted) < timedelta(milliseconds=2)
        if kind == "postgres":
            assert backend.sql("transport", "SELECT viewname FROM pg_views WHERE strpos(viewname, 'qstore') > 0") == []
            return
        with closing(sqlite3.connect(backend.path("transport"))) as plain:
            assert plain.execute("SELECT name FROM sqlite_master WHERE type = 'view'").fetchall() == []
