"""A reader of the dashboard gets no live link, such as that of a password reset."""

from secrets import token_hex
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import Limit, steps
from qstore.common.masking import MASK
from tests.support.dashboard_pages import browsing, crawl

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

TOKEN = "t" + token_hex(16)
"""The token is random, because a traceback would show a literal token in its lines of source code."""
LINK = f"https://shop.example/reset?token={TOKEN}"
WEEK = 7 * 86400


def fail_with_link():
    raise ConnectionError(f"404 Not Found for url: {LINK}")


@pytest.fixture
def shop(empty_engine):
    engine = empty_engine
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])
    stores = qstore.mount(metadata, stores=["activity"], queues=["mails"], prefix="other_")

    @tasks.task(keep_result=WEEK)
    def mail(link: str, padding: str = "") -> str:
        return f"Open {link} today"

    @tasks.task(queue="orders", group="link", max_attempts=1)
    def fetch(link: str) -> None:
        fail_with_link()

    @tasks.task(limit=Limit(rate=1, period=WEEK, by="link"))
    def visit(link: str) -> None: ...

    @tasks.task(atomic=False, max_attempts=1)
    def onboard() -> None:
        steps.run("make link", lambda: LINK)
        steps.wait("approval", "approved", WEEK)
        steps.run("open link", fail_with_link)

    tasks.schedule(mail, name="weekly", every=WEEK, arguments={"link": LINK})
    metadata.create_all(engine)
    succeeded = mail.send(engine, LINK)
    failed = fetch.send(engine, LINK)
    visit.send_many(engine, [{"link": LINK}] * 2)
    onboard.send(engine)
    tasks.signal(engine, "approved", LINK, keep=WEEK)
    tasks.worker(sessionmaker(engine)).drain()
    fetch.send_many(engine, [{"link": LINK}] * 2)
    mail.options(delay=WEEK, headers={"referrer": LINK}).send(engine, LINK)
    for length in range(130, 200, 10):  # a list cuts these within the link
        mail.options(delay=WEEK).send(engine, "x" * length + f" https://shop.example/reset/{TOKEN}")
        stores.localqueue(engine, name="mails").send("x" * length + f" https://ada:{TOKEN}@shop.example")
    return SimpleNamespace(engine=engine, tasks=tasks, mail=mail, succeeded=succeeded, failed=failed)


def test_no_page_has_a_part_of_the_token(shop):
    pages = crawl(shop.engine, "write")
    assert [address for address, page in pages.items() if TOKEN[:6] in page.source] == []
    assert f"https://shop.example/reset?token={MASK}" in pages["calls"].text


def test_a_search_in_errors_finds_no_part_of_the_token(shop):
    with browsing(shop.engine) as visit:
        for page, field in ("failures", "error"), ("dead-letters", "reason"):
            assert shop.failed.id in visit(f"{page}?queue=orders&{field}=token%3D").ids
            assert visit(f"{page}?queue=orders&{field}={TOKEN[:6]}").ids == []


def test_a_search_by_the_whole_address_finds_its_call(shop):
    with browsing(shop.engine) as visit:
        assert shop.succeeded.id in visit(f"calls?search={quote(f'link={LINK}')}").ids
        assert visit(f"calls?search={quote(f'link={LINK[:-1]}')}").ids == []


def test_the_application_still_gets_the_whole_arguments_and_result(shop):
    assert shop.tasks.status(shop.engine, shop.succeeded).arguments["link"] == LINK
    assert shop.mail.result(shop.engine, shop.succeeded) == f"Open {LINK} today"
