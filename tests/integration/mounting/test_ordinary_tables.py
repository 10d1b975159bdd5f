"""An application empties, backs up and copies qstore's tables with the loops that it uses for its own."""

import warnings
from collections import Counter
from functools import partial
from typing import Any

import pytest
from sqlalchemy import MetaData, event, inspect, text
from sqlalchemy.exc import SAWarning
from sqlalchemy.orm import sessionmaker

from qstore import Limit, Reject, Tasks, doctor, migrate, steps
from qstore.formats import group_schedule, redeliveries
from tests.support.databases import empty_database
from tests.support.host_revisions import Revisions
from tests.support.marks import POSTGRESQL, on_postgresql

pytestmark = pytest.mark.slow


DAY = 86_400
QUEUES = ("default", "orders")


class Shop:
    """An application with a call in each state, in a queue of each kind."""

    def __init__(self):
        self.metadata = MetaData(naming_convention={"ix": "ix_%(table_name)s_%(constraint_name)s"})
        self.tasks = Tasks(self.metadata, queues=["default"], ordered_queues=["orders"])
        self.naming = self.tasks.stores.naming
        self.ran = Counter()
        self.events = []
        self.is_broken = True

        def flow(name: str) -> str:
            then = name.partition(":")[2]
            first = steps.run("first", self.note, f"{name} first")
            if then == "fail and wait" and self.note(f"{name} try") == 1:
                raise OSError
            if then == "sleep":
                steps.sleep("nap", DAY)
            elif then in ("wait", "fail and wait"):
                steps.wait("approval", "approved", DAY)
            elif then == "fail a step":
                steps.options(retry_delay=DAY).run("card", self.fail_while_broken, OSError())
            elif then in ("fail", "die"):
                self.fail_while_broken(OSError() if then == "fail" else Reject("no"))
            steps.run("last", self.note, f"{name} last")
            return f"{name} {first}"

        options: Any = {"atomic": False, "retry_delay": DAY, "keep_result": DAY}
        self.tasks.task(flow, name="default", **options)
        self.tasks.task(flow, name="orders", queue="orders", group="name", **options)
        self.tasks.task(flow, name="limited", limit=Limit(rate=1, period=DAY), **options)

    def note(self, what: str) -> int:
        self.ran[what] += 1
        return self.ran[what]

    def fail_while_broken(self, error):
        if self.is_broken:
            raise error

    def work(self, engine):
        self.tasks.worker(sessionmaker(engine), on_event=self.events.append).drain()

    def fill(self, engine):
        """Send calls, and run them half way. Returns them by name. The calls with the highest ids have ended."""
        calls = {}

        def send(task, then, **options):
            name = f"{task}:{then}"
            calls[name] = self.tasks[task].options(**options).send(engine, name)

        for queue in QUEUES:
            for then in ("sleep", "wait", "fail and wait", "fail", "fail a step"):
                send(queue, then)
        send("default", "delayed", delay=DAY)
        send("default", "after", after=calls["default:wait"])
        send("limited", "started")
        send("limited", "held back")
        for queue in QUEUES:
            send(queue, "die")
            send(queue, "succeed")
            send(queue, "cancelled")
            self.tasks.cancel(engine, calls[f"{queue}:cancelled"])
        self.work(engine)
        for queue in QUEUES:
            self.tasks.retry(engine, calls[f"{queue}:fail and wait"])
        self.work(engine)
        self.tasks.signal(engine, "for a later call")
        return calls

    def states(self, engine, calls):
        found = {name: self.tasks.status(engine, call) for name, call in calls.items()}
        return {name: it and (it.state, it.waits_for, it.finished_at) for name, it in found.items()}

    def tables(self, engine, kind):
        if kind == "metadata":
            return self.metadata.sorted_tables
        return reflect(engine).sorted_tables


def reflect(engine):
    reflected = MetaData()
    reflected.reflect(engine)
    return reflected


def read(engine, tables):
    with engine.connect() as connection:
        return {table: [dict(row) for row in connection.execute(table.select()).mappings()] for table in tables}


def empty(engine, tables):
    with engine.begin() as connection:
        if engine.name == "postgresql":
            connection.execute(text(f"TRUNCATE {', '.join(table.name for table in tables)} RESTART IDENTITY"))
            return
        for table in reversed(tables):
            connection.execute(table.delete())
        connection.execute(text("DELETE FROM sqlite_sequence"))


def write(engine, backup):
    with engine.begin() as connection:
        for table in reversed(backup):
            connection.execute(table.delete())
        for table, rows in backup.items():
            if rows:
                connection.execute(table.insert(), rows)


def use_another_zone(engine):
    if engine.name == "postgresql":

        @event.listens_for(engine, "connect")
        def set_zone(connection, _):
            connection.execute("SET TIME ZONE 'Asia/Tokyo'")
            connection.commit()


@pytest.fixture
def shop(empty_engine):
    use_another_zone(empty_engine)
    shop = Shop()
    shop.metadata.create_all(empty_engine)
    return shop


@pytest.fixture
def new_database(tmp_path):
    return partial(empty_database, path=tmp_path / "target.sqlite")


@pytest.mark.exhaustive_if(empty_engine="postgresql", kind="reflected")
@pytest.mark.parametrize("kind", ["metadata", pytest.param("reflected", marks=pytest.mark.slow)])
def test_emptied_tables_are_like_new_ones(shop, empty_engine, kind):
    calls = shop.fill(empty_engine)
    states = [state[0] for state in shop.states(empty_engine, calls).values()]
    ran = shop.ran.copy()
    shop.ran.clear()
    empty(empty_engine, shop.tables(empty_engine, kind))
    assert set(shop.states(empty_engine, calls).values()) == {None}
    assert shop.fill(empty_engine) == calls  # the same ids
    assert shop.ran == ran
    assert [state[0] for state in shop.states(empty_engine, calls).values()] == states


def finish(shop, engine, calls):
    """Let the calls of `fill` go on. Each must run its remaining step, and no other."""
    shop.is_broken = False
    shop.events.clear()
    shop.tasks.signal(engine, "approved")
    shop.work(engine)
    assert shop.ran["default:after last"] == shop.ran["default:fail and wait last"] == 1
    for name, call in calls.items():
        if name.partition(":")[2] in ("fail", "fail a step", "die", "delayed"):
            assert shop.tasks.retry(engine, call), name
    shop.work(engine)
    assert {each.name for each in shop.events} <= {"started", "succeeded", "postponed"}
    assert {count for what, count in shop.ran.items() if not what.endswith("try")} == {1}
    left = {name for name, state in shop.states(engine, calls).items() if state[0] != "succeeded"}
    assert left == {"limited:held back", *(f"{queue}:{then}" for queue in QUEUES for then in ("sleep", "cancelled"))}


@pytest.mark.exhaustive_if(empty_engine="sqlite", way="metadata")
@pytest.mark.exhaustive_if(empty_engine="postgresql", way="reflected")
@pytest.mark.parametrize(
    "way", ["reflected", on_postgresql("to the other kind"), pytest.param("metadata", marks=pytest.mark.slow)]
)
def test_calls_go_on_in_a_copy_of_the_rows(shop, empty_engine, new_database, way):
    calls = shop.fill(empty_engine)
    backup = read(empty_engine, shop.tables(empty_engine, "reflected" if way == "reflected" else "metadata"))
    [other] = {"sqlite", "postgresql"} - {empty_engine.name}
    with new_database(other if way == "to the other kind" else empty_engine.name) as target:
        use_another_zone(target)
        shop.metadata.create_all(target)
        write(target, backup)
        migrate.repair(target, naming=shop.naming)
        assert migrate.check(target, naming=shop.naming) == migrate.repair(target, naming=shop.naming) == ()
        assert shop.states(target, calls) == shop.states(empty_engine, calls)
        for queue in QUEUES:
            assert shop.tasks[queue].send(target, f"{queue}:new").id > calls[f"{queue}:cancelled"].id
        finish(shop, target, calls)


def test_check_and_doctor_ask_for_a_repair_after_a_copy_of_the_rows(shop, empty_engine, new_database):
    for queue in QUEUES:
        shop.tasks.cancel(empty_engine, shop.tasks[queue].send(empty_engine, "ended"))
    assert migrate.check(empty_engine, naming=shop.naming) == ()
    with new_database(empty_engine.name) as target:
        shop.metadata.create_all(target)
        write(target, read(empty_engine, shop.metadata.sorted_tables))
        for found in (migrate.check(target, naming=shop.naming), doctor(target)):
            assert sum("ids again that are in use, up to 1," in str(fault) for fault in found) == len(QUEUES)
        migrate.repair(target, naming=shop.naming)
        assert migrate.check(target, naming=shop.naming) == ()


@pytest.mark.parametrize("empty_engine", [POSTGRESQL], indirect=True)
@pytest.mark.parametrize(("restart", "next_id"), [(1, 3), (2, 3), (3, 3), (1000, 1000)])
def test_repair_moves_a_restarted_sequence_only_forward(shop, empty_engine, restart, next_id):
    task = shop.tasks["default"]
    task.send_many(empty_engine, [{"name": "first"}, {"name": "second"}])
    with empty_engine.begin() as connection:
        connection.execute(text(f"ALTER SEQUENCE qstore_default_localqueue_messages_id_seq RESTART WITH {restart}"))
    assert bool(migrate.check(empty_engine, naming=shop.naming)) == (restart != next_id)
    migrate.repair(empty_engine, naming=shop.naming)
    assert task.send(empty_engine, "third").id == next_id


def test_create_all_works_after_the_tables_were_reflected_into_the_metadata(shop, empty_engine, new_database):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SAWarning)  # about indexes on expressions
        shop.metadata.reflect(empty_engine, extend_existing=True, autoload_replace=False)  # as automap does
    with new_database(empty_engine.name) as target:
        shop.metadata.create_all(target)
        assert migrate.check(target, naming=shop.naming) == ()
        finish(shop, target, shop.fill(target))


def test_calls_go_on_in_tables_that_were_created_from_reflected_ones(shop, empty_engine, new_database):
    calls = shop.fill(empty_engine)
    reflected = reflect(empty_engine)
    with new_database(empty_engine.name) as target:
        reflected.create_all(target)
        write(target, read(empty_engine, reflected.sorted_tables))
        migrate.repair(target, naming=shop.naming)
        finish(shop, target, calls)


def test_repair_leaves_the_lease_of_a_call_that_has_failed_or_was_parked(shop, empty_engine):
    calls = shop.fill(empty_engine)
    queue = shop.tasks.stores.localqueue(empty_engine, name="default")
    for then in ("fail", "fail and wait", "sleep"):
        queue.release(calls[f"default:{then}"].id)
    assert len(queue.receive(10)) == 3
    assert migrate.repair(empty_engine, naming=shop.naming) == ()


def test_create_all_and_the_revisions_create_the_same_tables_of_calls(shop, empty_engine, new_database, tmp_path):
    def layout(engine):
        inspector = inspect(engine)
        names = [name for name in shop.metadata.tables if "activity" in name]
        return {name: repr((inspector.get_columns(name), inspector.get_indexes(name))) for name in names[4:]}

    shop.metadata.tables["qstore_activity_calls"].drop(empty_engine)
    shop.metadata.create_all(empty_engine)
    with new_database(empty_engine.name) as migrated:
        revisions = Revisions(tmp_path / "revisions", shop.metadata)
        assert "create_table" not in revisions.autogenerate(migrated)
        revisions.upgrade(migrated)
        revisions.check(migrated)
        assert len(layout(migrated)) == 5
        assert layout(migrated) == layout(empty_engine)


def test_side_tables_that_declare_numbers_as_blob_stay_valid(new_database, tmp_path):
    shop = Shop()
    with new_database("sqlite") as engine:
        shop.metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(text("PRAGMA writable_schema = ON"))
            for table in (*group_schedule.COLUMNS, *redeliveries.COLUMNS):
                changed = "replace(sql, ' REAL', ' BLOB')"
                for column in ("enqueued_at ", "visible_at     ", "attempt "):
                    changed = f"replace({changed}, '{column}INTEGER', '{column}BLOB')"
                update = f"UPDATE sqlite_master SET sql = {changed} WHERE type = 'table' AND name GLOB '*_{table}'"
                connection.execute(text(update))
        engine.dispose()
        types = Counter(str(column.type) for table in reflect(engine).sorted_tables for column in table.columns)
        assert types["BLOB"] == 6  # with the values of the localkv
        calls = shop.fill(engine)
        Revisions(tmp_path / "revisions", shop.metadata).check(engine)
        assert migrate.check(engine, naming=shop.naming) == migrate.repair(engine, naming=shop.naming) == ()
        finish(shop, engine, calls)
