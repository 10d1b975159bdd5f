"""Apart from the scans, a poll and a call read as many rows beside 10,000 waiting calls as beside 100."""

import math
from functools import partial

import pytest
from sqlalchemy import MetaData, String, cast, event

import qstore
from qstore.calls.ending import end_calls
from qstore.calls.limits.admission import LimitQueue
from qstore.calls.limits.backlogs import Backlogs
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.pausing import key_of, pause, row_for
from qstore.calls.polling import Candidates, IdRange, Polls
from qstore.calls.steps import Checkpoint, Steps
from qstore.calls.stored import CallId
from qstore.repository.connections import awaiting
from qstore.tasks.running import candidates, scans
from qstore.tasks.running.admission import Admission
from qstore.tasks.running.backlog import Backlog
from qstore.tasks.running.waking import Waker
from qstore.tasks.steps.interruptions import Park
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.reads import work_of

pytestmark = pytest.mark.slow

DAY = 86400
FEW = 100
MANY = 10_000
BURST = 3000
"""With this many rows and no statistics, PostgreSQL expects so few of each reason that it could sort them."""
REPEATS = 12
"""psycopg prepares a statement at its fifth run, and PostgreSQL can choose a generic plan after five more."""

COPY_STEPS = """
    INSERT INTO qstore_activity_steps (queue, message_id, name, kind, kept_at)
    SELECT queue, message_id, 'first', 'step', 0 FROM qstore_activity_parked"""


class Application:
    """Has calls that wait in each way. Its worker's parts run on one connection, whose reads can be counted."""

    def __init__(self, engine, *, analyzes_empty_tables=False):
        self.engine = engine
        self.metadata = MetaData()
        self.tasks = qstore.Tasks(self.metadata)
        self.waiting = self.tasks.task(name="waiting", limit=qstore.Limit(rate=1, period=DAY, at_once=1))(nothing)
        self.other = self.tasks.task(name="other", limit=qstore.Limit(rate=1000, period=DAY, at_once=1))(nothing)
        self.metadata.create_all(engine)
        if engine.name == "postgresql":
            self.for_each_table("ALTER TABLE {} SET (autovacuum_enabled = off)")
        if analyzes_empty_tables:
            self.analyze()
        self.dependency = self.other.options(delay=DAY).send(engine)
        self.waiting.send_many(engine, [{}, {}])
        with engine.begin() as connection:
            self.start(connection, self.waiting)  # it keeps running, and uses up the rate
            self.park(connection, self.waiting)

    def add_waiting_calls(self, kind, count):
        ids = [sent.id for sent in self.waiting.options(delay=DAY).send_many(self.engine, [{}] * count)]
        stores = self.tasks.call_stores(self.engine)
        [call] = stores.calls("default", ids[:1])
        [limit] = self.tasks.limit_queues_of(call)
        polled = self.dependency.id
        reasons = {
            "limit": limit.reason("waiting", resumes=False),
            "signal": ParkedCall("waiting", "signal", "paid", ""),
            "pause": row_for("paused", key_of("paused"), resumes=False),
            "after": ParkedCall("waiting", "after", "default", "", polled, f'{{"default": [{polled}]}}'),
        }
        if kind == "pause":
            pause(stores, "paused", "")
        Parked(stores).park("default", ids, reasons[kind], DAY)
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"{COPY_STEPS} WHERE message_id >= {ids[0]}")
            parked = self.metadata.tables["qstore_activity_parked"]
            own_signal = parked.c.key + cast(parked.c.message_id, String)
            connection.execute(parked.update().where(parked.c.key == "paid").values(key=own_signal))

    def analyze(self):
        self.for_each_table("ANALYZE TABLE {}" if self.engine.name == "mysql" else "ANALYZE {}")

    def for_each_table(self, statement):
        with self.engine.begin() as connection:
            for table in self.metadata.tables:
                connection.exec_driver_sql(statement.format(table))

    def keep_statistics(self):
        """On MySQL, keep the statistics of the empty tables, as they are for a while after a backlog has arrived."""
        with self.engine.begin() as connection:
            for table in ("parked", "steps"):
                connection.exec_driver_sql(f"ALTER TABLE qstore_activity_{table} STATS_AUTO_RECALC = 0")

    def start(self, connection, task):
        """Claim and admit the next call. Returns its message, and the function that frees its slot."""
        stores = self.tasks.call_stores(connection)
        [message] = self.tasks.stores.localqueue(connection, name="default").receive(visibility_timeout=600)
        [call] = stores.calls("default", [message.id])
        self.claimed = message
        admission = Admission(self.tasks, stores, Waker(self.tasks), Backlog("default"))
        return message, admission.enter(task, call, math.inf, lambda write: write(awaiting))

    def park(self, connection, task):
        """Claim the next call, and park it under its limit."""
        with pytest.raises(Park) as parking:
            self.start(connection, task)
        self.tasks.repository(connection, "default").give_back(self.claimed, parking.value.delay)
        parking.value.write(awaiting)

    def run_one_call(self, connection):
        """Under another limit, let a call start at once."""
        self.other.send(connection)
        message, free_slot = self.start(connection, self.other)
        self.tasks.repository(connection, "default").ack(message)
        free_slot()

    def run_two_calls(self, connection):
        """Under another limit, let one call start at once, and one after it was parked and woken."""
        queue = self.tasks.repository(connection, "default")
        self.other.send_many(connection, [{}, {}])
        first, free_slot = self.start(connection, self.other)
        self.park(connection, self.other)
        queue.ack(first)
        free_slot()
        second, free_slot = self.start(connection, self.other)
        queue.ack(second)
        free_slot()

    def run_workflow(self, connection):
        """Let a call wait for a signal, get it, and end."""
        stores = self.tasks.call_stores(connection)
        sent = self.other.options(delay=DAY).send(connection)
        signal = f"shipped:{sent.id}"
        Steps(stores).save("default", sent.id, Checkpoint("shipping", "waiting"))
        Parked(stores).park("default", [sent.id], ParkedCall("other", "signal", signal, ""), DAY)
        self.tasks.signal(connection, signal)
        message, free_slot = self.start(connection, self.other)
        end_calls(stores, stores.calls("default", [sent.id]), "succeeded")
        stores.queue("default").ack(message)
        free_slot()

    def work_of_one_call(self):
        return self._last_of_repeats(self.run_one_call)

    def work_of_calls(self):
        return self._last_of_repeats(self.run_two_calls) + self._last_of_repeats(self.run_workflow)

    def work_of_poll(self):
        """The worker watches the key of the waiting calls, and that of another limit, which has no waiter."""
        waker = Waker(self.tasks)
        stores = self.tasks.call_stores(self.engine)
        calls = stores.calls("default", [self.dependency.id, self.dependency.id + 1])
        limits = [limit for call in calls for limit in self.tasks.limit_queues_of(call)]

        def poll(connection):
            waker.limits.note_parked(limits)
            waker.poll(connection)
            newest = IdRange(self.dependency.id, self.dependency.id + 10)
            Polls(self.tasks.call_stores(connection)).poll(among=Candidates(new={"default": newest}, ended={}))
            Polls(self.tasks.call_stores(connection)).limit_keys("default", newest)
            Polls(self.tasks.call_stores(connection)).missed_signals_of([CallId("default", newest.last)])

        return self._last_of_repeats(poll)

    def look_for_waiters(self, connection):
        """Read the backlog of the waiting calls, and wake two of them, as if their limit had been raised."""
        stores = self.tasks.call_stores(connection)
        [call] = stores.calls("default", [self.dependency.id + 1])
        [limit] = self.tasks.limit_queues_of(call)
        raised = LimitQueue(limit.key, limit.rule._replace(rate=3, at_once=3))
        assert Backlogs(stores).of_keys({raised.key: raised.rule})
        raised.wake(stores)

    def work_of_looking_for_waiters(self):
        return self._last_of_repeats(self.look_for_waiters)

    def _last_of_repeats(self, action):
        with self.engine.connect() as connection:  # its rollback leaves the tables as they were
            for _ in range(REPEATS):
                action(connection)
            return work_of(connection, partial(action, connection))


def nothing() -> None: ...


@pytest.mark.exhaustive_if(database="mysql", kind=["signal", "after"])
@pytest.mark.parametrize("kind", ["limit", "signal", "after", "pause"])
@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_a_poll_and_a_call_read_no_more_beside_many_waiting_calls(tmp_path, monkeypatch, database, kind):
    monkeypatch.setattr(scans, "QUICK", -math.inf)  # each scan pauses after its first run
    monkeypatch.setattr(candidates, "RECENT", 0)
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        app = Application(for_worker(engine))
        app.add_waiting_calls(kind, FEW)
        app.analyze()
        poll_beside_few = app.work_of_poll()
        calls_beside_few = app.work_of_calls()

        app.add_waiting_calls(kind, MANY - FEW)
        app.analyze()

        assert 0 < app.work_of_poll() <= 1.2 * poll_beside_few
        assert 0 < app.work_of_calls() <= 1.2 * calls_beside_few


def choose_plans(engine, mode):
    """Set PostgreSQL's `plan_cache_mode` for the connections of an engine that has not connected yet."""

    @event.listens_for(engine, "do_connect")
    def add_option(_dialect, _record, _arguments, parameters):
        parameters["options"] = f"-c plan_cache_mode={mode}"


@pytest.mark.postgresql
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
@pytest.mark.parametrize("statistics", ["none", "of empty tables", "of one waiter", "of all waiters"])
def test_postgresql_reads_few_waiters_of_a_limit_whatever_its_statistics_say(tmp_path, monkeypatch, statistics, plans):
    monkeypatch.setattr(scans, "QUICK", -math.inf)
    monkeypatch.setattr(candidates, "RECENT", 0)
    with empty_database("postgresql", tmp_path) as engine:
        choose_plans(engine, plans)
        app = Application(engine, analyzes_empty_tables=statistics == "of empty tables")
        if statistics == "of one waiter":
            app.analyze()
        app.add_waiting_calls("limit", BURST)
        if statistics == "of all waiters":
            app.analyze()

        assert 0 < app.work_of_looking_for_waiters() < BURST / 2
        assert 0 < app.work_of_one_call() < BURST / 2
        if statistics != "of one waiter":  # PostgreSQL 14 then looks for a list of ids among all rows of their queue
            assert 0 < app.work_of_poll() < BURST / 2


@pytest.mark.postgresql
def test_a_plan_that_postgresql_has_cached_for_tiny_tables_does_not_look_up_the_message_of_each_waiter(tmp_path):
    """Until the next ANALYZE, such a plan reads a whole table for each lookup."""
    with empty_database("postgresql", tmp_path) as engine:
        choose_plans(engine, "force_generic_plan")
        app = Application(engine)
        app.analyze()
        with engine.connect() as connection:
            for _ in range(REPEATS):
                app.look_for_waiters(connection)
            connection.commit()  # after a rollback, psycopg would drop its prepared statements
            app.add_waiting_calls("limit", BURST)

            assert 0 < work_of(connection, partial(app.look_for_waiters, connection)) < 50 * BURST


@pytest.mark.mysql
def test_a_call_reads_few_rows_on_mysql_before_the_statistics_know_of_a_backlog(tmp_path):
    with empty_database("mysql", tmp_path) as engine:
        app = Application(for_worker(engine))
        app.keep_statistics()
        app.add_waiting_calls("signal", MANY)

        assert 0 < app.work_of_calls() < MANY / 10


@pytest.mark.postgresql
def test_postgresql_would_not_compile_the_search_for_the_dependents_of_an_ended_call(tmp_path):
    """Compiling would take far longer than the search."""
    jit_above_cost = 100_000
    costs = []

    def explain(_connection, cursor, statement, parameters, *_):
        if "'ended'" in statement:
            [[explained]] = cursor.connection.execute(f"EXPLAIN (FORMAT JSON) {statement}", parameters).fetchone()
            costs.append(explained["Plan"]["Total Cost"])

    with empty_database("postgresql", tmp_path) as engine:
        app = Application(engine)
        app.add_waiting_calls("after", MANY)
        app.analyze()
        event.listen(engine, "before_cursor_execute", explain)
        Polls(app.tasks.call_stores(engine)).poll(among=Candidates(new={}, ended={"default": IdRange(5, 7)}))

    [cost] = costs
    assert cost * 100 < jit_above_cost, "it would be compiled beside a million dependents"
