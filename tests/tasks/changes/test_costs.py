"""What `tasks.on` costs, counted in statements and executed lines."""

import subprocess
import sys

import pytest

from qstore.backends import commit_writes
from tests.support.application import Note
from tests.tasks.changes.shop import Order, OrderLine, in_shop, line, order

pytestmark = pytest.mark.slow


@in_shop
def test_writes_that_no_watch_needs_run_the_same_statements(shop):
    def work(key):
        statements = shop.statements()
        shop.session.add(row := Order(id=key))
        shop.session.commit()
        row.total = 1
        shop.session.commit()
        shop.session.delete(row)
        shop.session.commit()
        return list(statements)

    before = work(1)
    shop.on(changed="state")
    assert work(2) == before


@in_shop
def test_one_select_reads_500_rows_and_locks_none(shop):
    def reads():
        statements = shop.statements()
        shop.session.commit()
        assert not any("FOR " in each for each in statements)
        return sum(each.startswith("SELECT CASE") for each in statements)

    shop.on(line, OrderLine, created=True, deleted=True, where=OrderLine.number < 0)
    shop.session.add(row := Order(id=1, lines=[OrderLine(number=number) for number in range(503)]))
    assert reads() == 2
    del row.lines[:3]
    assert reads() == 3
    shop.session.delete(row)
    assert reads() == 1


def executed_lines(work):
    """Count the lines of the modules for deferred writes and for changes that a function runs."""
    lines, earlier = 0, sys.gettrace()

    def trace(frame, *_):
        nonlocal lines
        if not frame.f_globals.get("__name__", "").startswith(
            (
                "qstore.backends.commit_writes",
                "qstore.backends.forgotten_commits",
                "qstore.backends.session_writes",
                "qstore.tasks.changes",
            )
        ):
            return None
        lines += 1
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(earlier)
    return lines


@pytest.mark.parametrize("way", ["on", "send_on_commit", "send"])
@in_shop
def test_a_savepoint_costs_the_same_after_many_others(shop, way):
    session, keys = shop.session, iter(range(1, 1000))
    task = shop.on(created=True) if way == "on" else shop.tasks.task(order)

    def savepoints():
        for end in ("commit", "rollback"):
            savepoint = session.begin_nested()
            session.add(Order(id=next(keys)))
            session.flush()
            if way != "on":
                getattr(task, way)(session, 1)
            getattr(savepoint, end)()

    session.add(Note(text="begins the transaction"))
    savepoints()
    commit_writes.write_pending(session)
    early = max(executed_lines(savepoints) for _ in range(3))
    for _ in range(16):
        savepoints()
    # A cost that grows would show in each run. A single run can include an occasional statement.
    assert 0 < min(executed_lines(savepoints) for _ in range(5)) <= early
    assert len(shop.commit()) == 25


WITHOUT_ON = """
from sqlalchemy import MetaData, event
listen, modules = event.listen, set()
event.listen = lambda *args, **options: modules.add(args[2].__module__) or listen(*args, **options)
import qstore
tasks = qstore.Tasks(MetaData())
@tasks.task
def ping() -> None: ...
print(*modules)
"""


def test_an_application_without_on_gets_none_of_its_listeners():
    modules = subprocess.check_output([sys.executable, "-c", WITHOUT_ON], text=True)
    assert "commit_writes" in modules
    assert "changes" not in modules
