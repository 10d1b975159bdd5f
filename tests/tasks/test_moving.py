"""Calls that wait go on in the database to which they are moved."""

import pytest
from sqlalchemy import create_engine

import qstore
from qstore import steps, transfer
from qstore.transfer.one_queue import CALLS_STAY, SIGNALS_STAY
from tests.support.application import Application
from tests.support.filled_stores import shown

pytestmark = pytest.mark.slow


def define(app):
    @app.task(atomic=False, queue="reports")
    def fulfil(signal: str) -> None:
        steps.run("pay", lambda: app.calls.append("pay"))
        steps.sleep("cool off", 60)
        app.calls.append(steps.wait("approval", signal, timeout=9999))

    return fulfil, app.recorder(limit=qstore.Limit(rate=1, period=30, by="value"))


def move(how, source, target, file, **options):
    source, target = shown(source.engine.url), shown(target.engine.url)
    if how == "copy":
        transfer.copy(source, target, **options)
    else:
        transfer.export(source, file, **options if how == "export" else {})
        transfer.import_(file, target, **options if how == "import" else {})


@pytest.fixture
def other(each_database, tmp_path):
    """An empty application on SQLite, with the same clock."""
    app = Application(create_engine(f"sqlite:///{tmp_path / 'other.sqlite'}"), each_database.clock)
    app.base.metadata.create_all(app.engine)
    yield app
    app.engine.dispose()


@pytest.mark.exhaustive_if(each_database="sqlite", is_back=False)
@pytest.mark.exhaustive_if(each_database="postgresql", is_back=True)
@pytest.mark.exhaustive_if(each_database="sqlite", how="copy")
@pytest.mark.exhaustive_if(each_database="postgresql", how="export")
@pytest.mark.parametrize("how", ["copy", "export"])
@pytest.mark.parametrize("is_back", [False, True])
def test_parked_calls_steps_and_signals_move(each_database, other, how, is_back, tmp_path):
    source, target = (other, each_database) if is_back else (each_database, other)
    (fulfil, record), _ = define(source), define(target)
    waiting = fulfil.send(source.engine, "late")
    source.drain()
    source.clock.advance(61)
    source.drain()
    sleeping = fulfil.send(source.engine, "early")
    record.send_many(source.engine, [{"value": "limited"}] * 2)
    record.options(after=[waiting, sleeping]).send(source.engine, "last")
    source.drain()
    source.tasks.signal(source.engine, "early", "kept")
    assert sorted(source.calls) == ["limited", "pay", "pay"]

    move(how, source, target, tmp_path / "file")

    target.drain()
    assert target.calls == []
    target.clock.advance(61)
    target.drain()
    assert sorted(target.calls) == ["kept", "limited"]
    target.tasks.signal(target.engine, "late", "new")
    target.drain()
    assert target.calls[2:] == ["new", "last"]


@pytest.mark.parametrize("how", ["copy", *(pytest.param(how, marks=pytest.mark.slow) for how in ("export", "import"))])
def test_a_queue_that_moves_alone_waits_only_for_its_own_calls(each_database, other, how, tmp_path):
    source, target, warnings = each_database, other, []
    record, unrelated = source.recorder(), target.recorder()
    foreign = record.options(queue="reports", delay=9999).send(source.engine, "stays")
    unrelated.options(queue="reports", delay=9999).send(target.engine, "unrelated")
    own = record.options(delay=60).send(source.engine, "own")
    record.options(after=[foreign]).send(source.engine, "free")
    record.options(after=[foreign, own]).send(source.engine, "last")
    source.tasks.signal(source.engine, "approved")

    move(how, source, target, tmp_path / "file", queue="default", warn=warnings.append)

    assert sorted(warnings) == [CALLS_STAY, SIGNALS_STAY]
    target.drain()
    assert target.calls == ["free"]
    target.clock.advance(61)
    target.drain()
    assert target.calls == ["free", "own", "last"]
    assert target.tasks.signal(target.engine, "approved")
