"""A member of an enum of texts stands for its value wherever a name is a text.

Each text of these programs is such a member. Drivers and f-strings turn a member into its name, so no member may reach
a statement, its parameters or a result.
"""

from enum import Enum
from types import SimpleNamespace

import pytest
from sqlalchemy import MetaData, event, select
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from tests.support.databases import empty_database, for_worker
from tests.support.host_revisions import Revisions
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


def n(text):
    """Return a member whose `str()` is not its value, unlike that of a `StrEnum`."""

    class Names(str, Enum):  # noqa: UP042  many applications have this older kind
        MEMBER = text

    return Names.MEMBER


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def app(request, tmp_path):
    metadata, leaks = MetaData(), []
    tasks = qstore.Tasks(metadata, queues=[n("mails")], ordered_queues=[n("orders")], prefix=n("shop_"))

    def plain(value):
        if "MEMBER" in repr(value):
            leaks.append(repr(value))
        return value

    with empty_database(request.param, tmp_path / "app.sqlite") as engine:
        event.listen(engine, "before_cursor_execute", lambda _connection, _cursor, *sent: plain(sent[:2]))
        metadata.create_all(engine)
        sessions = sessionmaker(for_worker(engine))
        yield SimpleNamespace(tasks=tasks, engine=engine, sessions=sessions, plain=plain)
    assert not leaks, "\n".join(leaks)


def test_calls(app):
    pytest.importorskip("pandas", reason="the extra test-all contains it")
    tasks, engine, plain = app.tasks, app.engine, app.plain
    limit = qstore.Limit(at_once=1, by=n("to"), name=n("provider"))

    @tasks.task(name=n("mail"), former_names=[n("letter")], queue=n("mails"), limit=limit, atomic=False)
    def mail(to: str) -> None:
        plain(qstore.current_message())
        steps.run(n("write"), lambda: None)
        if to == "ada":
            steps.sleep(n("rest"), 0)
            steps.wait(n("answer"), n("answered"), 60)

    @tasks.task(queue=n("orders"), group=n("shop"))
    def ship(shop: str) -> None:
        raise qstore.Reject(n("closed"))

    first = mail.options(queue=n("mails"), unique=n("once"), headers={n("a"): n("b")}).send(engine, n("ada"))
    second = mail.options(after=n(first.ref)).send(engine, "bob")
    ship.send(engine, n("north"))
    ship.options(group=n("south")).send_many(engine, [{n("shop"): "any"}])
    plain((first, second, limit, mail.queue, ship.group, tasks.queues, tasks.ordered_queues))
    tasks.pause(engine, n("mail"), reason=n("why"))
    assert tasks.resume(engine, n("mail"))
    options = {"concurrency": {n("mails"): 1}, "priorities": {n("mails"): 1}, "total_concurrency": 2}
    worker = tasks.worker(app.sessions, queues=[n("mails"), n("orders")], worker_id=n("one"), on_event=plain, **options)
    worker.only([n("mails"), n("orders")]).drain()
    with qstore.open_view(engine, naming=tasks.stores.naming) as view:
        assert list(view.steps(task=n("mail"), queue=n("mails")).name) == ["write", "rest", "answer"]
    tasks.signal(engine, n("answered"), 1)
    worker.drain()
    assert plain(tasks.status(engine, n(second.ref))).state == "succeeded"
    assert len(plain(tasks.find(engine, task=n("mail"), state=n("succeeded"), arguments={n("to"): n("ada")}))) == 1
    assert len(plain(tasks.find(engine, queue=n("orders"), group=n("north"), state=[n("dead")], since=n("1h")))) == 1

    with qstore.open_view(engine, naming=tasks.stores.naming) as view:
        mails, ships = {"queue": n("mails")}, {"queue": n("orders"), "kind": n("ship")}
        assert len(view.calls(task=n("ship"), queue=n("orders"), state=n("dead"), group=n("north"))) == 1
        assert len(view.dead_messages(**ships, reason=n("closed"), fields={n("kind"): n("ship")})) == 2
        assert len(plain(view.browse.dead_letters(**ships)).rows) == 2
        assert len(view.attempts(**ships, group_id=n("north"), outcome=n("dead-lettered"))) == 1
        assert len(view.attempts(task=n("mail"), ref=n(second.ref))) >= 1
        assert len(view.totals(**ships)) >= 1
        assert tasks.retry_all(engine, task=n("ship")) == 2
        assert len(plain(view.browse.messages(**ships, group_id=n("north"))).rows) == 1
        assert len(view.messages(queue=n("orders"), state=n("ready"), group_id=n("north"))) == 1
        plain([view.explain(n("north"), queue=n("orders")), view.explain(ref=n(first.ref))])
        plain([view.explain(key=n("key")), view.browse.keys(n("a"), after=n("a")), view.browse.key(n("a"))])
        plain([view.activity.workers(**mails), view.activity.pauses(**mails), view.activity.limits(**mails)])
        plain([view.browse.failures(**ships), view.browse.errors(**mails), view.browse.counts(**mails)])
        plain([view.summary(**mails), view.peek(n("queue"), **mails), view.queue(**mails, state=n("ready"))])
    assert tasks.cancel_all(engine, task=n("ship")) == 2

    schedule = mail.schedule(engine, n("ada"), cron=n("0 8 * * *"), timezone=n("Asia/Tokyo"), arguments={"to": "ada"})
    assert plain(tasks.find_schedules(engine, task=n("mail"), prefix=n("a"))) == [plain(schedule)]
    plain([mail.pause_schedule(engine, n("ada")), mail.run_schedule(engine, n("ada"))])
    assert tasks.unschedule_all(engine, task=n("mail"), prefix=n("a")) == 1
    tasks.schedule(mail, name=n("daily"), cron=n("0 8 * * *"), timezone=n("Asia/Tokyo"), arguments={"to": "ada"})
    plain([tasks.pause_schedule(engine, n("daily")), tasks.resume_schedule(engine, n("daily"))])


def test_stores(app):
    stores, engine, plain = app.tasks.stores, app.engine, app.plain
    kv = stores.localkv(engine)
    kv.put(n("a"), b"1")
    kv.put_many({n("b"): b"2"})
    assert plain(kv.get_many([n("a"), n("b")])) == {"a": b"1", "b": b"2"}
    plain([kv.increment(n("a")), kv.get_entry(n("a")), kv.scan_prefix(n("a")), kv.touch(n("a"), 60), kv.pop(n("a"))])
    kv.typed(int, prefix=n("typed:")).put(n("a"), 3)
    assert plain(kv.typed(int, prefix="typed:").get_many([n("a")])) == {"a": 3}
    kv.cache(n("prices"), int, ttl=60).put(n("pear"), 4)
    assert kv.cache("prices", int, ttl=60).get_or_compute("pear", lambda: 0) == 4
    kv.topic(n("news"), int).publish(5)
    assert [entry.value for entry in kv.topic("news", int).subscribe(after=0, wait=0)] == [5]
    with kv.lock(n("door")), pytest.raises(qstore.LockTimeout), kv.lock("door", wait=0):
        pass
    assert [kv.delete_prefix(n("typed:")), kv.delete_many([n("b")])] == [1, 1]

    transport = stores.transport(engine, name=n("orders"))
    transport.publish(n("north"), qstore.Event(kind=n("sold")))
    transport.publish_many([(n("south"), qstore.Event(kind=n("sold")))])
    transport.dead_letter(plain(transport.claim(n("one"))), reason=n("why"))
    transport.pause(n("why"))
    stores.localqueue(engine, name=n("mails")).send({"kind": "mail", "data": {"to": "ada"}})
    message = stores.queue(n("mails")).Message
    with Session(engine) as session:
        for field in message.payload[n("data")][n("to")], message.payload[n("data"), n("to")]:
            assert session.scalars(select(field).where(field == n("ada"))).all() == ["ada"]


def test_a_revision(tmp_path):
    def revision(name, make):
        metadata = MetaData()
        stores, formats = [make("localkv")], [make("localkv.v2")]
        qstore.mount(
            metadata, prefix=make("shop_"), schema=make("main"), stores=stores, queues=[make("mails")], formats=formats
        )
        with empty_database("sqlite", tmp_path / f"{name}.sqlite") as engine:
            return Revisions(tmp_path / name, metadata).autogenerate(engine).partition("def upgrade")[2]

    assert revision("members", n) == revision("texts", str)
    naming = qstore.Naming(n("shop_"), schema=n("jobs"))
    expected = qstore.migrate.sql("postgresql", naming=qstore.Naming("shop_", schema="jobs"), stores=["localkv"])
    assert qstore.migrate.sql(n("postgresql"), naming=naming, stores=[n("localkv")]) == expected
