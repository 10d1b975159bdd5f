"""An operator uses the dashboard in Chromium, after a worker has failed."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from urllib.parse import urlencode, urljoin

import pytest

from tests.support.marks import exhaustive

pytest.importorskip("playwright", reason="the extra test-all contains it")

from playwright.sync_api import Browser, Dialog, Locator, Page, expect
from sqlalchemy import Engine
from sqlalchemy.orm import DeclarativeBase, sessionmaker
from werkzeug import Response

import qstore
from qstore import steps
from qstore.tasks.schedules.in_code import Ticker
from tests.dashboard import served
from tests.dashboard.launching import launched

pytestmark = pytest.mark.slow

HTML = "\"'></pre></a><img id=injected src=x onerror=alert(1)><script>alert(2)</script>"

BROKEN_WORDS = Path(__file__).with_name("broken_words.js").read_text(encoding="utf-8")

Server = Callable[[Engine], AbstractContextManager[str]]


class Base(DeclarativeBase):
    pass


tasks = qstore.Tasks(Base, queues=["mails"], ordered_queues=["orders"])


@tasks.task(max_attempts=1)
def send_mail(to: str) -> None:
    if "@" not in to:
        raise ValueError(f"{to} is no address")
    raise ConnectionError(f"the mail server has refused {to}")


@tasks.task(queue="orders", group="customer", max_attempts=1)
def charge(customer: str) -> None:
    raise LookupError(customer)


@tasks.task(atomic=False)
def fulfil(order: str) -> None:
    steps.run(order, lambda: order)
    steps.run("reserve", lambda: "x" * 300)
    steps.wait("payment", f"paid:{order}", timeout=3600)


tasks.schedule(send_mail, cron="0 4 * * *", arguments={"to": "report@example.org"})


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launched() as browser:
        yield browser


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Engine]:
    """A database with the dead letters 1 to 4. The mail server has refused all but the second."""
    engine = qstore.open_engine(tmp_path / "shop.sqlite")
    Base.metadata.create_all(engine)
    for to in ("ada@example.org", "linus", "grace@example.org", "ada@example.org"):
        send_mail.send(engine, to)
    work(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def server() -> Server:
    return served.in_flask


@pytest.fixture
def page(browser: Browser, shop: Engine, server: Server) -> Iterator[Page]:
    """Open the overview. The test fails after an error, a dialog, or a request that leaves the dashboard.

    Chromium reports each violation of the Content-Security-Policy as an error on the console.
    """
    problems: list[str] = []

    def dismiss(dialog: Dialog) -> None:
        problems.append(f"dialog: {dialog.message}")
        dialog.dismiss()

    with ExitStack() as stack:
        url = stack.enter_context(server(shop))
        home, _, _ = url.partition("?")  # the URL of `qstore web` has a token
        page = stack.enter_context(browser.new_context()).new_page()
        page.on("console", lambda said: problems.append(said.text) if said.type in ("error", "warning") else None)
        page.on("pageerror", lambda error: problems.append(error.message))
        page.on("dialog", dismiss)
        page.on("request", lambda request: None if request.url.startswith(home) else problems.append(request.url))
        page.goto(url)
        yield page
    assert problems == []


def work(engine: Engine) -> None:
    tasks.worker(sessionmaker(engine)).drain()


def link(page: Page, name: str) -> Locator:
    return page.get_by_role("link", name=name, exact=True)


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


def mails(engine: Engine) -> tuple[list[str], list[int]]:
    """Return the recipients of the messages in the queue, and the ids of its dead letters."""
    with qstore.open_view(engine) as view:
        dead = [row["id"] for row in view.dead_letters(queue="mails").rows()]
    return sorted(each.payload["data"]["to"] for each in tasks.repository(engine, "mails").peek()), dead


def pauses(engine: Engine) -> dict[str, str]:
    with qstore.open_view(engine) as view:
        return {pause["queue"]: pause["reason"] for pause in view.activity.pauses()}


def each_page(page: Page, engine: Engine, text: str) -> Iterator[bool]:
    """Put a text wherever users can store one, and open each page. Yields whether the page must show the text."""
    charge.send(engine, text)
    tasks.stores.localqueue(engine, name="mails").send({"kind": text})
    workflow = fulfil.send(engine, text)
    tasks.signal(engine, text, text)
    tasks.worker(sessionmaker(engine), worker_id=text, max_attempts=1).drain()
    charge.send(engine, text)
    tasks.repository(engine, "orders").pause(text)
    tasks.stores.localkv(engine).topic(text, str).publish(text)
    home = page.url
    for address, query in (
        *((address, {}) for address in ("", "failures", "dead-letters", "workers", "schedules", "keys")),
        ("queue", {"name": "orders", "group": text}),
        ("queue", {"name": "mails"}),
        ("message", {"queue": "orders", "id": "1"}),
        ("message", {"queue": "orders", "id": "2"}),
        ("failures", {"error": text}),
        ("dead-letters", {"queue": "orders"}),
        ("confirm", {"action": "redrive", "queue": "orders", "reason": text}),
        ("calls", {}),
        ("call", {"ref": "orders:2"}),
        ("confirm", {"action": "cancel", "group": text}),
        ("confirm", {"action": "retry-ticked", "ticked": "orders:1,orders:2"}),
        ("call", {"ref": workflow.ref}),
        ("waiting", {"ref": "orders:1"}),
        ("limits", {}),
        ("signals", {}),
        ("tasks", {}),
        ("task", {"name": text}),
    ):
        page.goto(urljoin(home, f"./{address}?{urlencode(query)}"))
        yield address not in ("workers", "schedules", "tasks", "waiting", "limits") and query != {"name": "mails"}


@pytest.mark.parametrize("server", [exhaustive(served.by_the_command), served.in_fastapi, exhaustive(served.in_flask)])
def test_an_operator_finds_a_failure_redrives_all_that_match_and_pauses_a_queue(page: Page, shop: Engine) -> None:
    link(page, "Failures").click()
    expect(link(page, "mails:2")).to_be_visible()
    page.get_by_label("Error contains").fill("has refused")
    button(page, "Search").click()
    expect(page.get_by_role("link", name="mails:")).to_have_text(["mails:4", "mails:3", "mails:1"])

    link(page, "mails:3").click()
    traceback = page.locator("pre", has_text="Traceback (most recent call last)")
    expect(traceback).to_be_visible()
    expect(traceback).to_contain_text("in send_mail")
    expect(traceback).to_contain_text("ConnectionError: the mail server has refused grace@example.org")

    page.go_back()
    link(page, "Show those with this error").click()
    link(page, "Retry all 3").click()
    expect(page.get_by_role("heading", name="Retry 3 dead calls?")).to_be_visible()
    assert mails(shop) == ([], [1, 2, 3, 4])
    button(page, "Retry 3 dead calls").click()
    expect(page.get_by_role("status")).to_have_text("Retried 3 calls.")
    redriven = (["ada@example.org", "ada@example.org", "grace@example.org"], [2])
    assert mails(shop) == redriven

    link(page, "Overview").click()
    page.get_by_role("table").get_by_role("link", name="mails").click()
    page.get_by_label("Reason for the pause").fill("the mail server is down")
    button(page, "Pause").click()
    expect(page.get_by_role("status")).to_have_text("Paused the queue.")
    assert pauses(shop) == {"mails": "the mail server is down"}
    work(shop)
    assert mails(shop) == redriven

    button(page, "Resume").click()
    expect(page.get_by_role("status")).to_have_text("Resumed the queue.")
    assert pauses(shop) == {}
    work(shop)
    assert mails(shop)[0] == []


def test_an_operator_searches_for_a_call_and_sees_what_happened(page: Page) -> None:
    page.get_by_label("Find calls").fill("to=linus")
    page.keyboard.press("Enter")
    expect(page.get_by_role("link", name="mails:")).to_have_text(["mails:2"])
    link(page, "mails:2").click()
    expect(page.locator("pre", has_text="Traceback")).to_contain_text("ValueError: linus is no address")


def test_an_operator_sees_which_step_an_order_has_reached_and_whether_its_signal_has_come(
    page: Page, shop: Engine
) -> None:
    call = fulfil.send(shop, "17")
    work(shop)
    link(page, "Signals").click()
    link(page, call.ref).click()
    reserve, payment = (page.locator(".timeline tr", has_text=name) for name in ("reserve", "payment"))
    expect(payment).to_contain_text("waiting")
    assert reserve.locator("th .text").evaluate("name => name.offsetHeight") < 30  # one line, beside a long result
    tasks.signal(shop, "paid:17")
    expect(payment).to_contain_text("done")


def test_an_operator_cancels_all_calls_that_match(page: Page, shop: Engine) -> None:
    send_mail.send(shop, "ada@example.org")
    link(page, "Calls").click()
    page.get_by_label("Search").fill("send_mail to=ada@example.org")
    page.get_by_label("State").select_option("dead")
    button(page, "Search").click()
    link(page, "Cancel all that match").click()
    expect(page.get_by_role("heading", name="Cancel 2 calls?")).to_be_visible()
    assert mails(shop) == (["ada@example.org"], [1, 2, 3, 4])
    button(page, "Cancel 2 calls").click()
    expect(page.get_by_role("status")).to_have_text("Cancelled 2 calls.")
    assert mails(shop) == (["ada@example.org"], [2, 3])


@pytest.mark.parametrize("address", ["calls", "dead-letters?queue=mails"])
def test_an_operator_retries_three_ticked_calls_out_of_ten_without_javascript(
    browser: Browser, page: Page, shop: Engine, address: str
) -> None:
    for id in range(5, 11):
        send_mail.send(shop, f"{id}@example.org")
    work(shop)
    with browser.new_page(java_script_enabled=False) as plain:
        plain.goto(urljoin(page.url, address))
        expect(plain.get_by_role("checkbox")).to_have_count(10)
        for id in (2, 5, 9):
            plain.get_by_label(f"Tick mails:{id}").check()
        button(plain, "Retry ticked").click()
        expect(plain.get_by_role("link", name="mails:")).to_have_count(3)
        assert mails(shop)[0] == []
        button(plain, "Retry 3 calls").click()
        expect(plain.get_by_role("status")).to_have_text("Retried 3 calls.")
        assert plain.url.startswith(urljoin(page.url, address))
    assert mails(shop) == (["5@example.org", "9@example.org", "linus"], [1, 3, 4, 6, 7, 8, 10])


def test_the_refresh_waits_while_a_call_is_ticked(page: Page, shop: Engine) -> None:
    link(page, "Calls").click()
    box = page.get_by_label("Tick mails:2")
    box.check()
    box.blur()
    new = send_mail.send(shop, "new@example.org")
    expect(page.locator("#refresh")).to_have_class("held")
    expect(box).to_be_checked()
    box.uncheck()
    box.blur()
    expect(link(page, new.ref)).to_be_visible()


@pytest.mark.parametrize("address", ["calls", "dead-letters?queue=mails"])
def test_the_boxes_stay_ticked_on_the_way_back_from_a_confirmation(page: Page, address: str) -> None:
    page.goto(urljoin(page.url, address))
    page.get_by_label("Tick mails:2").check()
    button(page, "Retry ticked").click()
    link(page, "Back").click()
    expect(page.get_by_role("checkbox", name="Tick", checked=True)).to_have_value("mails:2")
    page.get_by_label("Tick mails:2").uncheck()
    page.get_by_label("Tick mails:3").check()
    button(page, "Cancel ticked").click()
    expect(button(page, "Cancel 1 call")).to_be_visible()
    page.go_back()
    expect(page.get_by_role("checkbox", name="Tick", checked=True)).to_have_value("mails:3")


def test_a_refresh_drops_the_banner(page: Page, shop: Engine) -> None:
    page.goto(urljoin(page.url, "queue?name=mails"))
    button(page, "Pause").click()
    expect(page.get_by_role("status")).to_have_text("Paused the queue.")
    tasks.repository(shop, "mails").resume()
    expect(button(page, "Pause")).to_be_visible()
    expect(page.get_by_role("status")).to_have_count(0)


def test_an_operator_runs_a_schedule_now(page: Page, shop: Engine) -> None:
    Ticker(tasks.schedules, "mails")(shop)
    link(page, "Schedules").click()
    button(page, "Run now").click()
    expect(page.get_by_role("table")).to_contain_text("queued")
    assert mails(shop)[0] == ["report@example.org"]
    work(shop)
    expect(page.get_by_role("table")).to_contain_text("dead")
    link(page, "Recent calls").click()
    expect(page.get_by_role("table")).to_contain_text("report@example.org")


def test_an_open_page_refreshes_itself_and_keeps_typed_text(page: Page, shop: Engine) -> None:
    page.goto(urljoin(page.url, "queue?name=mails"))
    reason = page.get_by_label("Reason for the pause")
    reason.fill("half a")
    with page.expect_request_finished(lambda request: request.resource_type == "fetch"):
        send_mail.send(shop, "new@example.org")
    page.keyboard.type(" thought")
    page.keyboard.press("Tab")
    expect(page.get_by_role("table")).to_contain_text("new@example.org")
    expect(reason).to_have_value("half a thought")
    expect(button(page, "Pause")).to_be_focused()


def test_html_in_data_stays_text(page: Page, shop: Engine) -> None:
    for shows_it in each_page(page, shop, HTML):
        assert page.locator("#injected, main script").count() == 0, page.url
        assert not shows_it or HTML in page.locator("main").inner_text(), page.url


def test_no_page_scrolls_sideways_on_a_phone(page: Page, shop: Engine) -> None:
    page.set_viewport_size({"width": 375, "height": 667})
    for _ in each_page(page, shop, "W" * 150):
        assert page.evaluate("document.documentElement.scrollWidth") <= 375, page.url


@pytest.mark.parametrize("text", ["ada", "W" * 150], ids=["short names", "long names"])
def test_only_long_names_break_inside_a_word(page: Page, shop: Engine, text: str) -> None:
    Ticker(tasks.schedules, "mails")(shop)
    for _ in each_page(page, shop, text):
        for width in (1360, 390):
            page.set_viewport_size({"width": width, "height": 800})
            assert page.evaluate(BROKEN_WORDS) == [], (page.url, width)
            assert page.evaluate("document.documentElement.scrollWidth") <= width, (page.url, width)


def test_a_form_on_another_origin_is_refused(browser: Browser, page: Page, shop: Engine) -> None:
    page.goto(urljoin(page.url, "queue?name=mails"))
    action = page.locator("form", has=button(page, "Pause")).evaluate("form => form.action")
    form = Response(f'<form method="post" action="{action}"><button>Go</button></form>', mimetype="text/html")
    with served.serving(form) as origin, browser.new_page() as other:
        other.goto(origin)
        with other.expect_response(action) as answer:
            button(other, "Go").click()
        assert answer.value.status == 403
        expect(other.locator("main")).to_contain_text("does not come from a page of this dashboard")
    assert pauses(shop) == {}
    button(page, "Pause").click()
    expect(page.get_by_role("status")).to_have_text("Paused the queue.")


def search_calls(page: Page, text: str) -> None:
    page.get_by_role("navigation", name="Pages", exact=True).get_by_role("link", name="Calls").click()
    page.get_by_label("Search").fill(text)
    page.get_by_role("button", name="Search").click()


@pytest.mark.parametrize(
    ("text", "link", "count"),
    [("mail", "send_mail", 4), ("send_mial", "send_mail", 4), ("ValueError", "Find “ValueError” in Failures", 1)],
)
def test_a_search_without_a_match_leads_to_the_calls_with_one_click(
    page: Page, text: str, link: str, count: int
) -> None:
    search_calls(page, text)
    expect(page.get_by_text("No call matches")).to_be_visible()
    page.get_by_role("link", name=link).click()
    expect(page.locator("main tbody").get_by_role("link", name="mails:")).to_have_count(count)


def test_a_search_for_a_bare_value_shows_how_to_correct_it(page: Page) -> None:
    search_calls(page, "linus")
    expect(page.get_by_text("name=value")).to_be_visible()
    search_calls(page, "to=linus")
    expect(page.locator("main tbody").get_by_role("link", name="mails:")).to_have_text(["mails:2"])
