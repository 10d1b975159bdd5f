"""With default settings, no secret that an application has stored reaches a reader of the dashboard or of the log."""

import logging
from secrets import token_hex
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import Limit, steps
from qstore.common.masking import MASK
from qstore.dashboard.pages import PAGES
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore.doctor import examine
from tests.support.dashboard_pages import Html, browsing, crawl
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

SECRET = "s" + token_hex(6)  # with digits alone, it would be a number, which is not masked
"""The secret is random, because a traceback would show a literal secret in its lines of source code."""

WEEK = 7 * 86400

on_sqlite = pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)


class Login(BaseModel):
    user: str
    password: str


class NewerLogin(Login):
    folder: str


def plant_keys(localkv):
    localkv.put_many({f"session:{SECRET}{number}": SECRET.encode() for number in range(10)})
    localkv.put_many({SECRET: b"1", f"reset:{SECRET}:user": b"17", "config": SECRET.encode()})
    localkv.topic("room", str).publish(SECRET)


def plant_messages(stores, engine):
    stores.localqueue(engine, name="hooks").send({"headers": {"Authorization": SECRET}, "long": "x" * 300})
    stores.transport(engine, name="events", event_type=Login).publish("ada", Login(user="ada", password=SECRET))
    newer = stores.transport(engine, name="events", event_type=NewerLogin)
    qstore.Worker(newer, lambda lease: lease.event, max_attempts=1).drain()


@pytest.fixture
def shop(empty_engine, caplog):
    """Calls with secrets have succeeded, wait, have failed on an SQL statement, or have become unreadable."""
    caplog.set_level(logging.DEBUG, "qstore")
    engine = empty_engine
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])
    stores = qstore.mount(metadata, stores=["activity"], queues=["hooks"], ordered_queues=["events"], prefix="other_")
    grants = Table(
        "grants", metadata, Column("token", String(50), primary_key=True), Column("id", Integer, nullable=False)
    )

    @tasks.task(keep_result=WEEK)
    def mail_link(user_id: int, reset_token: str, logins: list[Login], max_tokens: int = 1) -> dict:
        return {"user": {"api_key": reset_token}}

    @tasks.task(keep_result=WEEK)
    def create_token() -> str:
        return SECRET

    @tasks.task(limit=Limit(rate=1, period=WEEK, by="api_key"))
    def call_api(api_key: str) -> None: ...

    @tasks.task(queue="orders", group="api_key")
    def upload(notes: str, api_key: str) -> None: ...

    @tasks.task(max_attempts=1)
    def store_grant(session: Session, token: str) -> None:
        session.execute(grants.insert().values(id=None, token=token))

    @tasks.task(atomic=False)
    def connect() -> None:
        steps.run("fetch_token", lambda: SECRET)
        steps.run("log in", lambda: {"cookies": [SECRET]})
        steps.wait("approval", "approved", WEEK)
        steps.wait("end", "finished", WEEK)

    @tasks.task(name="add_mailbox")
    def add_mailbox(login: Login) -> None: ...

    newer_tasks = qstore.Tasks(MetaData(), queues=["default"], ordered_queues=["orders"])

    @newer_tasks.task(name="add_mailbox", max_attempts=1)
    def add_newer_mailbox(login: NewerLogin) -> None: ...

    login = Login(user="ada", password=SECRET)
    arguments: dict[str, Any] = {"user_id": 17, "reset_token": SECRET, "logins": [login], "max_tokens": 100}
    tasks.schedule(mail_link, name="weekly", every=WEEK, arguments=arguments)
    metadata.create_all(engine)
    is_mysql = engine.dialect.name in ("mysql", "mariadb")
    sessions = sessionmaker(engine.execution_options(isolation_level="READ COMMITTED") if is_mysql else engine)

    add_mailbox.send(engine, login)
    newer_tasks.worker(sessions).drain()
    succeeded = mail_link.send(engine, **arguments)
    create_token.send(engine)
    failed = store_grant.send(engine, SECRET)
    call_api.send(engine, SECRET)
    call_api.send(engine, SECRET)
    connect.send(engine)
    tasks.signal(engine, "approved", {"otp": SECRET}, keep=WEEK)
    tasks.signal(engine, "token:17", SECRET)
    tasks.worker(sessions).drain()
    mail_link.options(delay=WEEK, unique=SECRET, headers={"Authorization": SECRET}).send(engine, **arguments)
    # These calls do not run, because a worker's log names the group of a call.
    uploads = [upload.send(engine, "The key is beyond the start of the payload. " * 10, SECRET) for _ in range(2)]
    tasks.cancel(engine, uploads[0].ref)
    mail_link.schedule(engine, "ada", every=WEEK, arguments=arguments)
    plant_keys(tasks.stores.localkv(engine))
    plant_messages(stores, engine)
    return SimpleNamespace(engine=engine, tasks=tasks, succeeded=succeeded, failed=failed)


def leaks(pages):
    return [address for address, page in pages.items() if SECRET in page.source]


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_no_page_log_reason_or_traceback_has_a_secret(shop, caplog):
    log = "\n".join(caplog.handler.format(record) for record in caplog.get_records("setup"))
    pages = crawl(shop.engine, "read")
    assert {address.partition("?")[0].removeprefix("./") for address in pages} == set(PAGES) - {"confirm"}
    assert leaks(pages) == []
    assert f'user_id=17 reset_token="{MASK}"' in pages["calls"].text
    assert "max_tokens=100" in pages["calls"].text
    text_of_all_pages = " ".join(page.text for page in pages.values())
    for field in ("password", "Authorization", "api_key", "otp", "unique"):
        assert f'"{field}": "{MASK}"' in text_of_all_pages

    with qstore.open_view(shop.engine) as view:
        reasons = [row["reason"] for queue in view.queues for row in view.dead_letters(queue=queue).rows()]
        attempts = view.activity.attempts(failed=True)
    tracebacks = [f"{attempt['error']} {attempt['traceback']}" for attempt in attempts]
    for place, text in {"log": log, "reasons": " ".join(reasons), "tracebacks": " ".join(tracebacks)}.items():
        assert "INSERT INTO grants" in text, place
        assert "folder: Field required" in text, place
        assert SECRET not in text, place


@on_sqlite
def test_no_confirmation_has_a_secret(shop):
    pages = crawl(shop.engine, "write")
    with browsing(shop.engine) as visit:
        pages["ticked"] = visit(f"confirm?action=cancel-ticked&ticked={shop.failed.ref},{shop.succeeded.ref}")
    assert leaks(pages) == []


@on_sqlite
def test_a_search_cannot_confirm_a_masked_text(shop):
    queue = shop.tasks.stores.localqueue(shop.engine, name="default")
    queue.send({"kind": "log_in", "data": {"otp": "123456"}})
    with browsing(shop.engine) as visit:
        for search in (f"reset_token={SECRET}", "reset_token=wrong", 'login="{\\"password\\":\\"x\\"}"'):
            assert "The dashboard masks such texts" in visit(f"calls?search={search}").text
            visit(f"confirm?action=cancel&search={search}", status=400)
        assert visit("calls?search=otp=123456").ids == []
        assert shop.succeeded.id in visit("calls?search=max_tokens=100").ids


def overview_with_findings(engine, *, show_payloads):
    with qstore.open_view(engine) as view:
        context = RequestContext(view, {}, True, show_payloads, Checkup(examine(engine), 0), "shop")
        return Html(PAGES[""](context))


@on_sqlite
@pytest.mark.parametrize(("argument", "show_payloads"), [("customer", False), ("api_key", True)])
def test_a_group_that_is_a_hidden_argument_is_hidden(empty_engine, argument, show_payloads):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, ordered_queues=["orders"])

    @tasks.task(queue="orders", group=argument)
    def charge(customer: str = "", api_key: str = "") -> None: ...

    metadata.create_all(empty_engine)
    for _ in range(3):
        charge.send(empty_engine, **{argument: SECRET})
    orders = tasks.stores.transport(empty_engine, name="orders")
    orders.dead_letter(orders.claim("worker"), "declined")
    orders.claim("worker", visibility=7200)

    pages = crawl(empty_engine, show_payloads=show_payloads)
    pages["findings"] = overview_with_findings(empty_engine, show_payloads=show_payloads)
    assert "Group (hidden) is blocked" in pages["findings"].text
    assert leaks(pages) == []
    with browsing(empty_engine, show_payloads=False) as visit:
        assert "so you cannot search for one" in visit("calls?group=a").text
        for address in ("queue?name=orders&group=a", "confirm?action=cancel&group=a"):
            visit(address, status=403)
