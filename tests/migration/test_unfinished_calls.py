"""A downgrade refuses to drop what unfinished calls need: their steps, and what they wait for."""

from argparse import Namespace

import pytest
from sqlalchemy import MetaData, inspect, text
from sqlalchemy.orm import sessionmaker

from qstore import InvalidInput, Limit, Reject, Tasks, migrate, mount, steps
from tests.migration.outputs import warnings
from tests.support.host_revisions import Revisions, run_script

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(empty_engine="postgresql")]


DAY = 86_400
OPERATIONS = ["downgrade_qstore", "drop_qstore"]


class Shop:
    """An application with tasks that stop half way, and with a revision that removes `activity.v1.1`."""

    def __init__(self, engine, directory, **names):
        self.engine, self.directory, self.names = engine, directory, names
        self.tasks = tasks = Tasks(MetaData(), queues=["default", "mails"], ordered_queues=["orders"], **names)
        migrate.upgrade(engine, naming=tasks.stores.naming)

        def flow(then: str) -> None:
            steps.run("pay", lambda: None)
            if then == "sleep":
                steps.sleep("nap", DAY)
            elif then == "wait":
                steps.wait("receipt", "received", DAY)
            elif then in ("fail", "die"):
                raise OSError if then == "fail" else Reject("no")

        def plain() -> None: ...

        tasks.task(flow, queue="mails", atomic=False, retry_delay=DAY)
        tasks.task(flow, name="ordered", queue="orders", group="then", atomic=False, retry_delay=DAY)
        tasks.task(plain)
        tasks.task(plain, name="limited", limit=Limit(rate=1, period=DAY))

    def run(self, task, *arguments, **options):
        sent = self.tasks[task].options(**options).send(self.engine, *arguments)
        self.tasks.worker(sessionmaker(self.engine)).drain()
        return sent

    def revisions(self, operation, **options):
        revisions = Revisions(self.directory / f"revisions{len([*self.directory.iterdir()])}", MetaData())
        revisions.write(f"op.{operation}('activity.v1.1', **{self.names | options})", "print()")
        return revisions

    def downgrade(self, way, **options):
        if way == "migrate":
            migrate.downgrade(self.engine, naming=self.tasks.stores.naming, to="activity.v1", **options)
        else:
            self.revisions(way, **options).upgrade(self.engine)

    def has_steps(self):
        naming = self.tasks.stores.naming
        return inspect(self.engine).has_table(naming.name("activity", "steps"), schema=naming.schema)


@pytest.fixture
def shop(empty_engine, tmp_path):
    return Shop(empty_engine, tmp_path)


@pytest.mark.exhaustive_if(empty_engine="postgresql", way=["drop_qstore", "migrate"])
@pytest.mark.parametrize("way", [*OPERATIONS, "migrate"])
def test_a_downgrade_names_the_unfinished_calls_and_goes_on_with_drop_data(shop, way):
    for then in ("sleep", "wait", "fail", "die", "succeed"):
        shop.run("flow", then)
    dead, failed = shop.run("ordered", "die"), shop.run("ordered", "fail")
    shop.run("plain", after=dead)
    shop.run("plain", after=failed, despite_dead=True)
    shop.run("limited")
    shop.run("limited")
    with pytest.raises(InvalidInput) as refused:
        shop.downgrade(way)
    assert refused.value.field == "drop_data"
    assert (
        ": 1 sleeping in the queue mails, 1 waiting for a limit in the queue default, 1 waiting for a signal in the"
        " queue mails, 2 waiting for other calls in the queue default, 4 with steps in the queue mails, 2 with steps in"
        " the queue orders. Let these calls finish, or cancel them"
    ) in str(refused.value)
    assert shop.has_steps()
    shop.downgrade(way, drop_data=True)
    assert not shop.has_steps()


@pytest.mark.parametrize("way", [*OPERATIONS, "migrate"])
def test_rows_of_calls_that_have_gone_are_no_reason_to_refuse(shop, way, caplog):
    shop.run("limited")
    delayed = shop.run("plain", delay=DAY)
    gone = shop.run("flow", "sleep"), shop.run("flow", "sleep"), shop.run("ordered", "fail")
    assert delayed.id in {each.id for each in gone}  # the same id in another queue
    with shop.engine.begin() as connection:  # as another program would
        connection.execute(text("DELETE FROM qstore_mails_localqueue_messages"))
        connection.execute(text("UPDATE qstore_activity_steps SET queue = 'dropped' WHERE queue = 'orders'"))
    shop.downgrade(way)
    assert (shop.has_steps(), warnings(caplog)) == (False, [])


def test_a_downgrade_goes_on_when_the_calls_are_cancelled_and_warns_about_signals(shop, caplog):
    shop.run("flow", "wait")
    shop.run("flow", "die")
    shop.tasks.signal(shop.engine, "for a later call")
    assert shop.tasks.cancel_all(shop.engine, state=["queued", "dead"]) == 2
    shop.downgrade("downgrade_qstore")
    [warning] = warnings(caplog)
    assert "kept signals (1)" in warning


def test_a_cancelled_call_holds_back_a_downgrade_until_a_worker_has_run_its_undos(shop):
    @shop.tasks.task(atomic=False)
    def trip() -> None:
        steps.options(undo=lambda booking: None).run("flight", lambda: None)
        steps.sleep("nap", DAY)

    shop.tasks.cancel(shop.engine, shop.run("trip"))
    with pytest.raises(InvalidInput, match="1 with steps"):
        shop.downgrade("downgrade_qstore")
    shop.tasks.worker(sessionmaker(shop.engine)).drain()
    shop.downgrade("downgrade_qstore")
    assert not shop.has_steps()


def test_the_option_of_the_command_overrides_a_generated_revision(shop):
    shop.run("flow", "sleep")
    revisions = shop.revisions("downgrade_qstore")
    revisions.config.cmd_opts = Namespace(x=["drop_data=yes"])
    revisions.upgrade(shop.engine)
    assert not shop.has_steps()


def test_calls_are_found_under_another_prefix_and_schema(empty_engine, tmp_path):
    schema = "work" if empty_engine.name == "postgresql" else None
    if schema:
        run_script(empty_engine, "CREATE SCHEMA work")
    shop = Shop(empty_engine, tmp_path, prefix="Jobs_", schema=schema)
    sent = shop.tasks["plain"].send(empty_engine)
    activity = shop.tasks.stores.naming.of("activity")
    run_script(
        empty_engine,
        f"INSERT INTO {activity['steps']} VALUES ('default', {sent.id}, 'pay', 'step', 'null', NULL, 0)",
    )
    with pytest.raises(InvalidInput, match="1 with steps in the queue default"):
        shop.downgrade("downgrade_qstore")


def test_calls_are_found_in_a_queue_without_a_name(empty_engine, tmp_path):
    shop = Shop(empty_engine, tmp_path)
    stores = mount(MetaData(), stores="localqueue")
    migrate.upgrade(empty_engine, naming=stores.naming)
    id = stores.localqueue(empty_engine).send("text")
    rows = ", ".join(f"('{queue}', {id}, 'pay', 'step', 'null', NULL, 0)" for queue in ("localqueue", "transport"))
    run_script(empty_engine, f"INSERT INTO qstore_activity_steps VALUES {rows}")
    with pytest.raises(InvalidInput, match=r": 1 with steps in the queue localqueue\."):
        shop.downgrade("downgrade_qstore")


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_script_warns_that_it_cannot_look_for_calls(shop, operation, caplog):
    shop.revisions(operation, drop_data=True).sql(shop.engine.name)
    assert warnings(caplog) == []
    assert "DROP TABLE" in shop.revisions(operation).sql(shop.engine.name)
    [warning] = warnings(caplog)
    assert "cannot check that no call has steps" in warning
