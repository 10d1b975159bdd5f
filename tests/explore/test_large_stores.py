"""The memory that a view needs depends on what it returns, and not on the size of the store."""

import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("matplotlib", reason="the extra test-all contains it")

import matplotlib.pyplot as plt

from qstore import Event, LocalQueueRepository, View, doctor, open_view
from qstore.explore.rows import statements
from tests.support.backends import backend_of, parameters
from tests.support.looking import view_of

pytestmark = pytest.mark.slow


def peak(call: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", parameters(("opened", "postgres")))
def test_no_call_loads_all_groups(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.explore.rows.databases.PORTION", 50)
    monkeypatch.setattr(statements, "IN_MEMORY", 1000)
    with backend_of(kind, tmp_path) as backend:
        transport = backend.transport()
        transport.publish("first", Event(kind="placed"))
        with view_of(kind, backend) as view:
            calls: dict[str, Callable[[], object]] = {
                "peek": lambda: view.peek("groups", 1),
                "doctor": lambda: doctor(view.engines["transport"]),
                "chunks": lambda: sum(map(len, view.groups(chunk=200, library="polars"))),
                "plot_groups": lambda: view.plot_groups(most=1, ax=ax),
                "plot_age": lambda: view.plot_age(ax=ax),
            }
            figure, ax = plt.subplots()
            for call in calls.values():
                call()  # imports and caches
            transport.publish_many([(f"order-{number}", Event(kind="placed")) for number in range(6000)])
            assert [name for name, call in calls.items() if peak(call) > 700_000] == []
            plt.close(figure)


def test_chunks_of_groups_are_in_order_and_leave_nothing_open(view: View) -> None:
    expected = [row["group_id"] for row in view.peek("groups", 10**30)]
    one, other = view.groups(chunk=3, library="polars"), view.groups(chunk=1, library="pandas")
    assert next(one)["group_id"].to_list() == expected[:3]
    assert [part["group_id"][0] for part in other] == expected
    assert [part["group_id"].to_list() for part in one] == [expected[3:]]


def test_sqlite_sorts_in_files_if_it_can_write_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def temp_store() -> object:
        with open_view(tmp_path) as view, view.engine.connect() as connection:
            return connection.exec_driver_sql("PRAGMA temp_store").scalar()

    LocalQueueRepository.open(tmp_path).close()
    assert temp_store() == 1
    monkeypatch.setattr("qstore.explore.engine.gettempdir", Mock(side_effect=FileNotFoundError))
    assert temp_store() == 2


def frame_of(payloads: list[Any], directory: Path, library: Any = "pandas") -> Any:
    with LocalQueueRepository.open(directory) as queue, open_view(directory) as view:
        queue.send_many(payloads)
        return view.queue(payload="json", library=library)


@pytest.mark.parametrize(
    ("payload", "fields"),
    [
        (lambda n: {"order": n, "items": {f"sku-{n}": 1}}, ["order", "items"]),
        (lambda n: {"cart": {"total": n, "items": {f"sku-{n}": {"a": 1, "b": 2}}}}, ["cart.total", "cart.items"]),
        (lambda n: {"order": n, "by": {f"shop-{n % 20}": {f"sku-{n}": 1}}}, None),
        (lambda n: {f"sku-{n}": 1}, []),
    ],
)
def test_objects_with_ids_as_keys_stay_whole(payload: Any, fields: list[str] | None, tmp_path: Path) -> None:
    frame = frame_of([payload(number) for number in range(600)], tmp_path)
    found = [name.removeprefix("payload.") for name in frame.columns if name.startswith("payload.")]
    assert len(found) <= 500
    assert "order" in found if fields is None else found == fields
    if fields and "items" in fields:
        assert frame["payload.items"][7] == {"sku-7": 1}


def test_wide_payloads_get_a_column_for_each_field(tmp_path: Path) -> None:
    frame = frame_of([{"features": {f"f{number}": row for number in range(600)}} for row in range(2)], tmp_path)
    assert list(frame["payload.features.f599"]) == [0, 1]


@pytest.mark.parametrize("library", ["pandas", "polars"])
def test_large_integers_beside_floats_are_not_rounded(library: str, tmp_path: Path) -> None:
    frame = frame_of([{"n": 2**60 + 1}, {"n": 0.5}], tmp_path, library)
    assert str(frame["payload.n"][0]) == str(2**60 + 1)
