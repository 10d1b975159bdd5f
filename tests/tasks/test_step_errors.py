"""Steps in `try`, `except`, `finally` and `with`: errors, interruptions, mistakes, and how attempts are counted."""

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager, suppress

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import IntegrityError, OperationalError

import qstore
from qstore import steps
from qstore.worker.outcomes import Interrupted
from tests.support.application import BOTH_KINDS, message
from tests.support.workflows import failing, pass_sleeps, state_of, workflow
from tests.tasks.defining import locked

pytestmark = pytest.mark.slow


class Declined(Exception):
    pass


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_caught_error_is_raised_again_without_a_call(each_app, queue):
    app, caught = each_app, []

    @workflow(app, queue=queue)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined("no money")))
        except Declined as error:
            caught.append(str(error))
            await flow.run("bank", app.calls.append, "bank")
        await flow.sleep("settle", 60)

    sent = pay.send(app.engine)
    pass_sleeps(app)

    assert (app.calls, caught, state_of(app, sent)) == (["card", "bank"], ["no money"] * 2, "succeeded")
    assert app.rows_of_waiting() == {}


def test_the_error_of_a_flush_is_kept(each_app):
    app, caught = each_app, []

    @workflow(app)
    async def register(flow):
        await flow.run("first", flow.note, "taken")
        try:
            await flow.run("second", lambda: app.calls.append(flow.note("taken")))
        except IntegrityError as error:
            caught.append((str(error), type(error.orig).__name__, str(error.orig)))
        await flow.sleep("pause", 60)
        await flow.run("third", flow.note, "other")

    register.send(app.engine)
    pass_sleeps(app)

    assert (len(app.calls), app.notes(), caught) == (1, ["taken", "other"], [caught[0]] * 2)


def test_an_error_that_no_step_follows_is_not_kept_even_after_a_commit(each_app):
    app = each_app

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined()))
        except Declined:
            flow.note("declined")
            await flow.commit()
            raise qstore.Retry(0) from None

    sent = pay.send(app.engine)
    app.drain()

    assert (app.calls, app.notes(), state_of(app, sent)) == (["card", "card"], ["declined"], "succeeded")


@pytest.mark.exhaustive_if(app="postgresql")
@pytest.mark.parametrize("way", ["timeout", "wait_for"])
def test_a_step_that_asyncio_times_out_is_kept_as_a_timeout(app, way):
    app.is_async, timeouts = True, []

    async def slow():
        app.calls.append("slow")
        if way == "timeout":
            timeouts[-1].reschedule(0)
        elif task := asyncio.current_task():
            task.cancel()
        await asyncio.Event().wait()

    @workflow(app)
    async def ask(flow):
        try:
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                step = flow.run("slow", slow)
                await (step if way == "timeout" else in_separate_task(step))
        except TimeoutError:
            await flow.run("fallback", app.calls.append, "fallback")
            await flow.sleep("pause", 60)
            if message().attempt == 1:
                raise qstore.Retry(0) from None

    sent = ask.send(app.engine)
    pass_sleeps(app)

    assert (app.calls, state_of(app, sent)) == (["slow", "fallback", "slow"], "succeeded")


async def in_separate_task(step):
    task = asyncio.ensure_future(step)
    await asyncio.wait([task])
    if task.cancelled():
        raise TimeoutError
    task.result()


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("raised", ["the same", "another", "another from none"])
def test_an_error_that_the_task_raises_again_after_a_step_and_a_sleep_is_final(each_app, raised):
    app = each_app

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined()))
        except Declined as error:
            await flow.run("alert", app.calls.append, "alert")
            await flow.sleep("pause", 60)
            if raised == "the same":
                raise
            raise ValueError from (error if raised == "another" else None)

    sent = pay.send(app.engine)
    pass_sleeps(app)

    assert app.calls == ["card", "alert"]
    assert state_of(app, sent) == "dead"


@pytest.mark.exhaustive_if(each_app="async postgresql")
def test_a_step_that_always_fails_beside_an_alert_ends_as_a_dead_letter_and_a_redrive_calls_it(each_app):
    app, last = each_app, []

    @workflow(app, max_attempts=3)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined(), times=3))
        except Declined:
            await flow.run("alert", app.calls.append, "alert")
            last.append(message().is_last_attempt)
            raise qstore.Retry(0) from None

    sent = pay.send(app.engine)
    app.drain()
    assert (state_of(app, sent), last) == ("dead", [False, False, True])
    app.queue("default").redrive()
    app.drain()

    assert (app.calls, state_of(app, sent)) == (["card", "alert", "card", "card", "card"], "succeeded")


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("wraps", [False, True])
def test_a_compensation_is_finished_if_one_of_its_steps_fails(each_app, wraps):
    app = each_app

    @workflow(app, retry_on=(OSError, LookupError))
    async def book(flow):
        try:
            await flow.run("hotel", failing(app.calls, "hotel", Declined()))
        except Declined:
            await flow.run("cancel car", app.calls.append, "cancel car")
            try:
                await flow.run("cancel flight", failing(app.calls, "cancel flight", OSError()))
            except OSError as error:
                if wraps:
                    raise LookupError from error
                raise
            raise

    sent = book.send(app.engine)
    app.drain()

    assert (app.calls, state_of(app, sent)) == (["hotel", "cancel car", "cancel flight", "cancel flight"], "dead")


def test_cleanups_run_only_at_the_real_end(each_app):
    app = each_app

    @workflow(app)
    async def render(flow):
        @asynccontextmanager
        async def machine():
            await flow.run("rent", app.calls.append, "rent")
            try:
                yield
            finally:
                await flow.run("return", failing(app.calls, "return", qstore.Retry(0)))

        try:
            async with machine():
                await flow.sleep("boot", 60)
                await flow.run("use", app.calls.append, "use")
        finally:
            app.calls.append("outside")
            await flow.run("bill", app.calls.append, "bill")

    render.send(app.engine)
    pass_sleeps(app)

    assert app.calls == ["rent", "outside", "use", "return", "outside", "return", "outside", "bill"]


INTERRUPTIONS: dict[str, Callable[[], BaseException]] = {
    "retry": lambda: qstore.Retry(0),
    "shutdown": Interrupted,
    "conflict": locked,
    "lost database": lambda: OperationalError("SELECT", (), OSError(), connection_invalidated=True),
    "group": lambda: ExceptionGroup("both", [qstore.Retry(0), qstore.Retry(0)]),
}


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("where", ["step", "task"])
@pytest.mark.parametrize("kind", INTERRUPTIONS)
def test_an_interruption_is_not_kept_and_ends_the_run_whatever_the_task_does(each_app, kind, where):
    app = each_app
    work = failing(app.calls, "work", INTERRUPTIONS[kind]())

    @workflow(app, retry_on=())
    async def careless(flow):
        try:
            await flow.run("work", work) if where == "step" else work()
        except BaseException:  # noqa: BLE001  the mistake under test
            with suppress(BaseException):
                await flow.run("refund", app.calls.append, "refund")
            flow.note("swallowed")
        else:
            flow.note("done")

    sent = careless.send(app.engine)
    app.drain()

    assert (app.calls, app.notes(), state_of(app, sent)) == (["work", "work"], ["done"], "succeeded")


def test_a_task_that_turns_its_sleep_into_an_error_still_sleeps(each_app):
    app = each_app

    @workflow(app, max_attempts=1)
    async def careless(flow):
        try:
            await flow.sleep("pause", 60)
        except BaseException as error:
            raise ValueError from error

    sent = careless.send(app.engine)
    pass_sleeps(app)

    assert state_of(app, sent) == "succeeded"


def test_a_cancelled_call_runs_no_cleanup(each_app):
    app = each_app

    @workflow(app)
    async def render(flow):
        try:
            await flow.run("use", lambda: app.tasks.cancel(app.engine, message().ref))
        finally:
            await flow.run("return", app.calls.append, "return")

    sent = render.send(app.engine)
    app.drain()

    assert (app.calls, state_of(app, sent), app.rows_of_waiting()) == ([], "cancelled", {})


async def repeated(flow):
    await flow.run("a", int)
    await flow.run("a", int)


async def nested(flow):
    def swallowing():
        with suppress(Exception):
            steps.run("b", int)

    async def swallowing_async():
        with suppress(Exception):
            await flow.run("b", int)

    await flow.run("a", swallowing_async if flow.run is steps.run_async else swallowing)


async def uncommitted(flow):
    flow.note("early")
    await flow.sleep("a", 1)


async def unstorable(flow):
    await flow.run("a", object)


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize(
    ("mistake", "reason"),
    [(repeated, "twice"), (nested, "inside"), (uncommitted, "uncommitted"), (unstorable, "cannot be stored")],
)
def test_a_mistake_is_a_dead_letter_at_once_although_the_task_catches_it(each_app, mistake, reason):
    app = each_app

    @workflow(app)
    async def work(flow):
        with suppress(Exception):
            await mistake(flow)
        with suppress(Exception):
            await flow.run("next", app.calls.append, "next")

    status = work.send(app.engine)
    app.drain()

    status = app.tasks.status(app.engine, status)
    assert (status.state, status.attempts, app.calls, app.notes()) == ("dead", 1, [], [])
    assert reason in app.reasons()[0]


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_attempts_are_counted_since_the_last_kept_step(each_app, queue):
    app, seen, delays = each_app, [], []

    def page(number):
        seen.append((number, message().attempt, message().is_last_attempt))
        failing(app.calls, number, OSError(), times=1 if number < 3 else 4)()

    def delay(attempt):
        delays.append(attempt)
        return 0

    @workflow(app, queue=queue, max_attempts=2, retry_delay=delay)
    async def import_all(flow):
        for number in range(4):
            await flow.run(f"page {number}", page, number)

    sent = import_all.send(app.engine)
    app.drain()

    pairs = [[(number, number + 1, False), (number, number + 2, True)] for number in range(4)]
    assert (seen, delays, state_of(app, sent)) == ([each for pair in pairs for each in pair], [1] * 4, "dead")

    del seen[:]
    app.queue(queue).redrive()
    app.drain()
    assert (seen, state_of(app, sent)) == ([(3, 1, False), (3, 2, True)], "dead")


def test_a_redrive_does_not_inherit_uncounted_attempts(each_app):
    app = each_app

    @workflow(app, max_attempts=2)
    async def work(flow):
        await flow.run("first", failing(app.calls, "first", OSError()))
        await flow.run("second", failing(app.calls, "second", OSError(), times=100))

    work.send(app.engine)
    app.drain()
    del app.calls[:]
    app.queue("default").redrive()
    app.drain()

    assert app.calls == ["second"] * 2


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("crashes", [1, 2])
def test_crashes_are_counted_since_the_last_kept_step(each_app, crashes):
    app = each_app

    @workflow(app, max_attempts=3)
    async def work(flow):
        await flow.run("first", failing(app.calls, "first", OSError(), times=2))
        await flow.sleep("pause", 60)

    sent = work.send(app.engine)
    app.drain()
    for _ in range(2 * crashes):
        app.clock.advance(61)
        assert app.queue("default").receive()
    app.clock.advance(61)
    app.drain()

    assert state_of(app, sent) == ("succeeded" if crashes == 1 else "dead")


def test_drain_keeps_and_forgets_errors_as_a_worker_does(each_database):
    app = each_database

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined()))
        except Declined:
            await flow.wait("seen", "seen", 60)
            raise

    with app.sessions() as session:
        pay.send(session)
        assert app.tasks.drain(session) == 0
        app.tasks.signal(session, "seen")
        with pytest.raises(Declined):
            app.tasks.drain(session)
        assert app.calls == ["card"]

        assert app.tasks.drain(session) == 1
        assert app.calls == ["card", "card"]


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("count", [True, False])
def test_a_retry_that_the_task_raises_in_its_handler_calls_the_failed_step_again(each_app, count):
    app = each_app

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined()))
        except Declined:
            await flow.run("alert", app.calls.append, "alert")
            raise qstore.Retry(30, count=count) from None

    sent = pay.send(app.engine)
    pass_sleeps(app)

    assert (app.calls, state_of(app, sent)) == (["card", "alert", "card"], "succeeded")


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("kind", ["wait", "wait_for"])
def test_a_wait_that_fails_in_the_handler_leaves_the_kept_error(each_app, kind):
    app = each_app
    other = app.recorder().options(delay=3600).send(app.engine)

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined()))
        except Declined:
            await flow.run("invoice", app.calls.append, "invoice")
            await (flow.wait("paid", "paid", 60) if kind == "wait" else flow.wait_for("paid", other))

    sent = pay.send(app.engine)
    app.tasks.cancel(app.engine, other)
    pass_sleeps(app)
    assert app.tasks.retry(app.engine, sent, from_step="paid")
    pass_sleeps(app)

    assert (app.calls, state_of(app, sent)) == (["card", "invoice"], "dead")


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("retry_on", [(), KeyError])
def test_a_timeout_is_not_retried_after_a_cleanup(each_app, retry_on):
    app = each_app

    @workflow(app, retry_on=retry_on)
    async def rent(flow):
        try:
            await flow.run("use", failing(app.calls, "use", TimeoutError()))
        finally:
            await flow.run("give back", app.calls.append, "give back")

    rent.send(app.engine)
    app.drain()

    assert app.calls == ["use", "give back"]


@pytest.mark.exhaustive_if(each_app="async postgresql")
def test_another_database_that_cannot_be_reached_is_an_ordinary_error(each_app, tmp_path):
    app, warehouse = each_app, create_engine(f"sqlite:///{tmp_path}/missing/warehouse.sqlite")

    @workflow(app, max_attempts=2)
    async def report(flow):
        try:
            await flow.run("warehouse", warehouse.connect)
        except OperationalError:
            await flow.run("fall back", app.calls.append, "fallback")
        await flow.sleep("pause", 60)

    sent = report.send(app.engine)
    pass_sleeps(app)

    assert (app.calls, state_of(app, sent)) == (["fallback"], "succeeded")
