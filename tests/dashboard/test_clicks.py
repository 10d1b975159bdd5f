"""In Chromium and beside a running worker, a click does what the operator saw."""

from contextlib import closing, contextmanager
from threading import Event, Thread

import pytest

pytest.importorskip("playwright", reason="the extra test-all contains it")

from playwright.sync_api import expect
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import dashboard, steps
from tests.dashboard.launching import launched
from tests.dashboard.served import serving
from tests.support.conditions import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

metadata = MetaData()
tasks = qstore.Tasks(metadata)
may_export = Event()


@tasks.task(name="charge")
def charge(order_id: int, reason: str = "declined") -> None:
    raise qstore.Reject(reason)


@tasks.task(name="call")
def call(headers: list[tuple[str, str]]) -> None: ...


@tasks.task(name="poll", max_attempts=1000, retry_delay=0.05)
def poll() -> None:
    raise OSError


@tasks.task(name="pay", atomic=False, keep_result=600)
def pay() -> list[int]:
    return [steps.wait(name, "paid", 3600) for name in ("first", "second")]


@tasks.task(name="export", atomic=False, limit=qstore.Limit(at_once=1, by="customer"))
def export(customer: str) -> None:
    may_export.wait(50)


@contextmanager
def working(engine):
    worker = tasks.worker(sessionmaker(engine), concurrency=1)
    thread = Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


@pytest.fixture(scope="module")
def browser():
    with launched() as browser:
        yield browser


@pytest.fixture
def engine(tmp_path):
    engine = qstore.open_engine(tmp_path / "shop.sqlite", durability="normal")
    metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def idle_page(browser, engine):
    with (
        closing(dashboard.wsgi(engine, authorize=lambda _: "write")) as app,
        serving(app) as url,
        browser.new_context(base_url=url) as context,
    ):
        yield context.new_page()


@pytest.fixture
def page(idle_page, engine):
    with working(engine):
        yield idle_page


def wait_for(engine, sent, state):
    wait_until(lambda: tasks.status(engine, sent).state == state)
    return sent


def dead_calls(engine, count):
    return [wait_for(engine, charge.send(engine, order), "dead") for order in range(count)]


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def refresh(page):
    page.evaluate("refresh()")


def test_the_second_click_of_a_double_click_confirms_nothing(page, engine):
    [dead] = dead_calls(engine, 1)
    page.goto(f"confirm?action=cancel-ticked&ticked={dead.ref}")
    button(page, "Cancel 1 call").hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    page.get_by_role("link", name=dead.ref).click()

    assert tasks.status(engine, dead).state == "dead"


def test_a_refresh_moves_nothing_under_the_pointer(page, engine):
    first, *_ = dead_calls(engine, 3)
    page.goto("dead-letters?queue=default&done=pause&count=1")
    retry = page.locator(f"[data-for='{first.ref}'] button")
    retry.hover()
    position = retry.bounding_box()

    refresh(page)
    expect(page.get_by_role("status")).to_be_hidden()
    assert retry.bounding_box() == position
    wait_for(engine, charge.send(engine, 9, "another error"), "dead")
    refresh(page)
    assert retry.bounding_box() == position
    page.mouse.move(0, 0)
    refresh(page)
    assert retry.bounding_box() != position

    retry.click()
    expect(page.get_by_role("status")).to_have_text(f"Retried 1 call. Show {first.ref}")


def test_calls_that_keep_failing_are_cancelled(page, engine):
    calls = poll.send_many(engine, [{}] * 3)
    page.goto("confirm?action=cancel&task=poll")
    attempts = tasks.status(engine, calls[0]).attempts
    wait_until(lambda: tasks.status(engine, calls[0]).attempts > attempts + 1)

    button(page, "Cancel 3 calls").click()

    expect(page.get_by_role("status")).to_have_text("Cancelled 3 calls.")


def waits_in(engine, sent, name):
    open_steps = [step.name for step in tasks.steps(engine, sent) if step.finished_at is None]
    return open_steps == [name] and tasks.status(engine, sent).waits_for


def test_the_form_of_an_earlier_wait_does_not_answer_the_next_wait(page, engine):
    sent = pay.send(engine)
    wait_until(lambda: waits_in(engine, sent, "first"))
    page.goto(f"call?ref={sent.ref}")
    page.get_by_label("Value as JSON").fill("2")
    tasks.signal(engine, "paid", 1)
    wait_until(lambda: waits_in(engine, sent, "second"))

    button(page, "Send signal").click()

    expect(page.get_by_text("that the page showed has ended")).to_be_visible()
    assert waits_in(engine, sent, "second")


def test_a_refresh_keeps_a_typed_value_only_for_its_own_wait(page, engine):
    sent = pay.send(engine)
    wait_until(lambda: waits_in(engine, sent, "first"))
    page.goto(f"call?ref={sent.ref}")
    field = page.get_by_label("Value as JSON")
    field.fill("2")
    field.blur()
    refresh(page)
    assert field.input_value() == "2"

    tasks.signal(engine, "paid", 1)
    wait_until(lambda: waits_in(engine, sent, "second"))
    refresh(page)

    assert field.input_value() == ""


def test_a_confirmation_is_shown_again_with_a_new_effect(page, engine):
    [dead] = dead_calls(engine, 1)
    page.goto(f"confirm?action=cancel&queue=default&id={dead.id}")
    waiting = call.options(after=dead, despite_cancelled=True).send(engine, [])
    wait_until(lambda: tasks.status(engine, waiting).waits_for)

    button(page, "Cancel 1 call").click()

    expect(page.get_by_role("alert")).to_contain_text("Nothing was changed")
    expect(page.locator(".effects")).to_contain_text(f"will then start: {waiting.ref}")
    assert tasks.status(engine, dead).state == "dead"
    button(page, "Cancel 1 call").click()
    wait_for(engine, waiting, "succeeded")


def test_a_planned_call_runs_only_after_a_confirmation(page, engine):
    planned = call.options(delay=7 * 86_400).send(engine, [("Authorization", "Bearer bluekite")])
    page.goto(f"call?ref={planned.ref}")
    assert "Authorization" in page.content()
    assert "bluekite" not in page.content()

    page.get_by_role("link", name="Run now").click()
    expect(page.get_by_text("The call is due in 6 d")).to_be_visible()
    button(page, "Run 1 call now").click()

    wait_for(engine, planned, "succeeded")


def test_a_search_suggests_its_number_and_a_state_counts_for_a_ref(page, engine):
    dead = wait_for(engine, charge.send(engine, 4711), "dead")
    for search in ("charge order 4711", "charge %234711", "4711"):
        page.goto(f"calls?search={search}")
        page.get_by_role("link", name="charge order_id=4711").click()
        expect(page.get_by_role("link", name=dead.ref)).to_be_visible()

    page.goto(f"calls?search={dead.ref}&state=dead")
    expect(page.get_by_role("link", name=dead.ref)).to_be_visible()
    page.goto(f"calls?search={dead.ref}&state=queued")
    expect(page.get_by_text("No call matches")).to_be_visible()


def test_a_schedule_that_was_made_at_run_time_shows_its_state_and_its_last_call(idle_page, engine):
    page = idle_page
    call.schedule(engine, "ada", cron="0 0 29 2 *", arguments={"headers": []})
    state = page.locator("tbody .badge")
    with working(engine):
        wait_until(lambda: page.goto("schedules") and state.inner_text() == "active")
        button(page, "Run now").click()
        expect(page.locator("[data-label='Last call']")).to_have_text("default:1")
        tasks.pause(engine, call)
        refresh(page)
        expect(state).to_have_text("task paused")
        tasks.resume(engine, call)
    refresh(page)
    expect(state).to_have_text("no worker")


def test_limits_link_to_the_calls_that_no_worker_has_set_aside(page, engine):
    may_export.clear()
    try:
        first, *_ = export.send_many(engine, [{"customer": "ada"}] * 30)
        wait_for(engine, first, "running")
        wait_until(lambda: page.goto("limits") and page.get_by_role("link", name="All its queued calls").count())
        expect(page.get_by_text("Further calls can still be in the backlog")).to_be_visible()
        page.get_by_role("link", name="All its queued calls").click()
        expect(page.locator("tbody tr")).to_have_count(29)
    finally:
        may_export.set()


@pytest.mark.parametrize(("url", "label"), [("queue?name=default", "Pause"), ("task?name=charge", "Pause the task")])
def test_a_pause_keeps_a_refused_text_and_the_reason_of_another_operator(page, engine, url, label):
    dead_calls(engine, 1)
    page.goto(url)
    page.get_by_label("Reason for the pause").fill("x" * 3000)
    button(page, label).click()
    expect(page.get_by_role("alert")).to_contain_text("was not paused")
    expect(page.get_by_label("Reason for the pause")).to_have_value("x" * 3000)

    if label == "Pause":
        tasks.repository(engine, "default").pause("first")
    else:
        tasks.pause(engine, charge, reason="first")
    page.get_by_label("Reason for the pause").fill("second")
    button(page, label).click()

    expect(page.get_by_role("status")).to_contain_text("Nothing was changed")
    expect(page.locator(".notice q")).to_have_text("first")


def test_the_list_shows_the_progress_of_dependencies_and_a_long_error_is_folded(page, engine):
    dead = wait_for(engine, charge.send(engine, 1, "no card " * 400), "dead")
    others = call.send_many(engine, [{"headers": []}] * 4)
    waiting = call.options(after=[dead, *others]).send(engine, [])
    wait_until(lambda: tasks.status(engine, waiting).waits_for)

    page.goto("calls")
    expect(page.locator(".progress")).to_have_text("4 of 5")
    page.goto(f"call?ref={dead.ref}")
    assert page.locator(".explanation").bounding_box()["height"] < 300
    page.get_by_text("The whole error").click()
    expect(page.locator("#error pre")).to_contain_text("no card " * 100)


@pytest.mark.parametrize("url", ["queue?name=default", "task?name=charge"])
def test_an_old_button_does_not_end_a_newer_pause(page, engine, url):
    queue = tasks.repository(engine, "default")
    dead_calls(engine, 1)
    queue.pause()
    tasks.pause(engine, charge)
    page.goto(url)
    page.get_by_label("Auto-refresh").uncheck()
    queue.resume()
    tasks.resume(engine, charge)
    queue.pause()
    tasks.pause(engine, charge)

    page.get_by_role("button", name="Resume").click()

    expect(page.get_by_text("Another pause has begun")).to_be_visible()
    assert len(queue.activity.paused()) == 2
