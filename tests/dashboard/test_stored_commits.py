"""An operator sees which dead calls have committed, and retries only the others."""

import asyncio
import json

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, insert, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from typer.testing import CliRunner

import qstore
from qstore.cli import app
from qstore.explore.explain.calls import REPEATS_COMMITS
from qstore.explore.rows import stored_commits
from tests.support.cli_runner import run
from tests.support.dashboard_pages import Html, browsing
from tests.support.databases import async_url, empty_database, for_worker
from tests.support.filled_stores import shown
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive
lazy from tests.dashboard.served import MOUNT, in_fastapi

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

metadata = MetaData()
charges = Table("charges", metadata, Column("id", Integer, primary_key=True), Column("order_id", Integer))
tasks = qstore.Tasks(metadata, queues=["default", "awaited"], ordered_queues=["orders"])

UNRECORDED = "With atomic=False or a session of its own, a task can have committed without the badge"


@tasks.task(name="charge", max_attempts=1)
def charge(session: Session, commits: bool, error: str = "refused", note: str = "") -> None:
    if commits and not session.scalar(select(charges.c.order_id).where(charges.c.order_id == -1)):
        session.execute(insert(charges).values(order_id=1))
        session.commit()
    raise OSError(error)


@tasks.task(name="charge_async", queue="awaited", max_attempts=1)
async def charge_async(session: AsyncSession, order_id: int) -> None:
    if order_id % 2:
        await session.execute(insert(charges).values(order_id=order_id))
        await session.commit()
    raise OSError(f"no receipt for order {order_id}")


@pytest.fixture
def engine(request, tmp_path):
    with empty_database(getattr(request, "param", "sqlite"), tmp_path / "shop.sqlite") as engine:
        metadata.create_all(engine)
        yield engine


def work(engine):
    tasks.worker(sessionmaker(for_worker(engine)), queues=["default", "orders"]).drain()


async def work_async(engine):
    async_engine = create_async_engine(async_url(engine.url))
    try:
        await tasks.worker(async_sessionmaker(for_worker(async_engine)), queues=["awaited"]).drain()
    finally:
        await async_engine.dispose()


def refs(engine, **conditions):
    return {call.ref for call in tasks.find(engine, **conditions)}


@pytest.fixture
def pair(engine):
    """The refs of a dead call that has committed, and of a dead call that has not."""
    committed = charge.send(engine, commits=True)
    other = charge.send(engine, commits=False)
    work(engine)
    return committed.ref, other.ref


@pytest.mark.parametrize("engine", [POSTGRESQL, MYSQL], indirect=True)
def test_of_twenty_dead_calls_only_the_ten_without_commits_are_retried(engine):
    httpx = pytest.importorskip("httpx", reason="the extra test-all contains it")
    sent = [charge_async.send(engine, order_id).ref for order_id in range(20)]
    others = set(sent[::2])
    committed = set(sent[1::2])
    asyncio.run(work_async(engine))
    assert refs(engine, stored_commits=True) == committed
    assert refs(engine, stored_commits=False) == others

    with in_fastapi(engine) as url, httpx.Client(base_url=url, follow_redirects=True, trust_env=False) as client:
        client.headers["Origin"] = url.removesuffix(MOUNT)
        dead_letters = Html(client.get("dead-letters").text)
        assert "10 have committed" in dead_letters.text
        assert dead_letters.text.count("has committed") == 10
        confirmation = Html(client.get(dead_letters.link("Retry all")).text)
        assert "Retry 20 dead calls" in confirmation.text
        assert "Retry only the other 10" in confirmation.text
        [only_others] = confirmation.forms
        assert "Retried 10 calls." in client.post(only_others).text
    assert refs(engine, state="queued") == others

    asyncio.run(work_async(engine))
    assert "10 calls retried" in run("retry", shown(engine.url), "--state=dead", "--no-stored-commits", "--yes")
    assert refs(engine, state="queued") == others

    asyncio.run(work_async(engine))
    assert tasks.retry_all(engine, state="dead", stored_commits=False) == 10
    assert refs(engine, state="dead") == committed
    with engine.connect() as connection:
        assert sorted(connection.scalars(select(charges.c.order_id))) == list(range(1, 20, 2))


def test_each_list_filters_and_marks_the_calls(engine, pair):
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    committed, other = pair
    place = engine.url.database
    with qstore.open_view(engine) as view:
        assert list(view.calls(stored_commits=True)["ref"]) == [committed]
    assert json.loads(run("calls", place, "--no-stored-commits", "--json"))["ref"] == other
    assert json.loads(run("calls", place, committed, "--json"))["stored_commits"] is True
    assert run("calls", place).count(" stored ") == 1
    assert run("dead-letters", place).count("  stored ") == 1
    with browsing(engine) as visit:
        assert f"{committed} dead has committed" in visit("calls").text
        assert visit("calls?stored_commits=yes").ids == [1]
        assert visit("calls?stored_commits=no").ids == [2]
        for query in ("retry&state=dead", f"retry-ticked&ticked={committed},{other}"):
            confirmation = visit(f"confirm?action={query}").text
            assert f"{committed} dead has committed" in confirmation
            assert f"{other} dead charge" in confirmation
            assert "Retry only the other call" in confirmation
        assert "only the other" not in visit("confirm?action=retry&stored_commits=yes").text


def test_a_retry_of_calls_without_steps_asks_for_no_step(engine, pair):
    with browsing(engine) as visit:
        assert "From the step" not in visit("confirm?action=retry&state=dead").text


def test_a_retry_from_a_step_names_the_commits_from_before_the_task_had_steps(engine, pair):
    newer = qstore.Tasks(MetaData())

    @newer.task(name="charge", max_attempts=1, atomic=False)
    def charge_in_steps(commits: bool, error: str = "", note: str = "") -> None:
        qstore.steps.run("reserve", int)
        raise OSError(error)

    tasks.retry_all(engine, state="dead")
    newer.worker(sessionmaker(engine)).drain()
    with browsing(engine) as visit:
        confirmation = visit("confirm?action=retry&state=dead&from_step=reserve")
        assert "Retry only the other call from “reserve”" in confirmation.text
        visit(confirmation.forms[0], "POST")
    assert refs(engine, state="dead") == {pair[0]}


def test_the_confirmations_of_cancel_and_delete_name_the_calls_that_have_committed(engine, pair):
    committed, _ = pair
    warning = "1 call has committed, and a {} does not roll that back: " + committed
    with browsing(engine) as visit:
        for query in ("cancel&state=dead", "cancel-dead&queue=default", "cancel&queue=default&id=1"):
            assert warning.format("cancellation") in visit(f"confirm?action={query}").text
        assert warning.format("deletion") in visit("confirm?action=delete-dead&queue=default").text
        assert "dead has committed" in visit("confirm?action=delete-dead&queue=default&id=1").text
        assert "has committed" not in visit("confirm?action=cancel&queue=default&id=2").text
        tasks.retry(engine, committed)
        assert warning.format("deletion") in visit("confirm?action=delete&queue=default&id=1").text


def test_the_lack_of_commits_alone_is_no_condition_for_a_bulk_action(engine, pair):
    with pytest.raises(qstore.InvalidInput, match="only stored_commits=False"):
        tasks.cancel_all(engine, stored_commits=False)
    with pytest.raises(qstore.InvalidInput, match="True or False"):
        tasks.find(engine, stored_commits="no")  # type: ignore[call-overload]  # the wrong type is the subject
    refusal = CliRunner().invoke(app, ["cancel", engine.url.database, "--no-stored-commits", "--yes"]).exception
    assert "expected another filter too" in str(refusal)
    with browsing(engine) as visit:
        assert visit("calls?stored_commits=no").link("Cancel all that match") is None
        visit("confirm?action=cancel&stored_commits=no", status=400)
    assert tasks.cancel_all(engine, stored_commits=True) == 1
    assert refs(engine, state="dead") == {pair[1]}


@pytest.mark.parametrize("error", ["It was refused.", exhaustive("word " * 600)], ids=["short", "long"])
def test_an_error_before_and_after_a_commit_is_one_group(engine, error, monkeypatch):
    monkeypatch.setattr(stored_commits, "BATCH", 2)
    for commits in (True, False) * 3:
        charge.send(engine, commits, error)
    work(engine)
    with browsing(engine) as visit:
        page = visit("dead-letters")
        [address, *_] = [address for address, text in page.links if text.startswith("OSError")]
        for text in (page.text, visit(address).text):
            assert text.count("Retry all") == 1
            assert "3 have committed 6" in text


@pytest.mark.parametrize("show_payloads", [exhaustive(True), False])
def test_the_warning_does_not_depend_on_the_error(engine, pair, show_payloads):
    """After its second death, the large call has an error without the advice, and with a value that can be hidden."""
    call = charge.send(engine, True, "refused\n[parameters: 7]" + "x" * 3000, note="x" * 60_000 + "y" * 6000)
    work(engine)
    with engine.begin() as connection:
        connection.execute(insert(charges).values(order_id=-1))
    tasks.retry(engine, call)
    work(engine)
    assert "commits" not in tasks.status(engine, call).error

    with qstore.open_view(engine) as view:
        assert REPEATS_COMMITS in view.explain(call.ref).sentence
    assert REPEATS_COMMITS in run("calls", engine.url.database, call.ref)
    with browsing(engine, show_payloads=show_payloads) as visit:
        page = visit(f"call?ref={call.ref}").text
        of_other = visit(f"call?ref={pair[1]}").text
    assert page.count(REPEATS_COMMITS) == 1
    assert UNRECORDED in page
    assert REPEATS_COMMITS not in of_other
    assert UNRECORDED in of_other


def test_hidden_payloads_keep_line_breaks_and_spaces(engine):
    call = charge.send(engine, False, "refused\nby the bank [parameters: 4111]")
    work(engine)
    with browsing(engine, show_payloads=False) as visit:
        page = visit(f"call?ref={call.ref}")
    assert "(OSError: refused\nby the bank [parameters: (hidden)" in page.source
    assert "4111" not in page.source
    assert "hides tracebacks. Find this error" in page.text


@pytest.mark.parametrize("engine", ["sqlite", exhaustive(POSTGRESQL), exhaustive(MYSQL)], indirect=True)
def test_a_call_that_was_killed_after_its_commit_has_had_one_attempt(engine):
    message = {"kind": "charge", "data": {"commits": True}, "committed": True}
    queue = tasks.repository(engine, "default")
    queue.send(message)
    queue.receive(visibility_timeout=0.001)  # the lease of the killed worker
    ordered = tasks.stores.transport(engine, name="orders", event_type=dict)
    ordered.publish("ada", message)
    ordered.claim("killed", visibility=0.001)
    while len(refs(engine, state="dead")) < 2:
        work(engine)
    for call in tasks.find(engine):
        assert call.attempts == 1
        assert call.stored_commits
