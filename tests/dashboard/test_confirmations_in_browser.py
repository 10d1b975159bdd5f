"""A confirmation does only what its highlighted button says, also with the keyboard."""

import pytest

pytest.importorskip("playwright", reason="the extra test-all contains it")

from playwright.sync_api import expect
from sqlalchemy import Column, Integer, MetaData, Table, insert
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from tests.dashboard import served
from tests.dashboard.launching import launched

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

metadata = MetaData()
charges = Table("charges", metadata, Column("id", Integer, primary_key=True))
tasks = qstore.Tasks(metadata)


@tasks.task(name="charge", max_attempts=1)
def charge(session: Session) -> None:
    session.execute(insert(charges))
    session.commit()
    raise OSError("no receipt")


@tasks.task(name="ship", max_attempts=1, atomic=False)
def ship() -> None:
    steps.run("reserve", int)
    raise OSError("no carrier")


@pytest.fixture(scope="module")
def browser():
    with launched() as browser:
        yield browser


@pytest.fixture
def engine(tmp_path):
    """A database with three dead calls, of which the first has committed."""
    engine = qstore.open_engine(tmp_path / "shop.sqlite", durability="normal")
    metadata.create_all(engine)
    for task in (charge, ship, ship):
        task.send(engine)
    tasks.worker(sessionmaker(engine)).drain()
    yield engine
    engine.dispose()


@pytest.fixture
def page(browser, engine):
    with served.in_flask(engine) as url, browser.new_page() as page:
        page.goto(f"{url}/confirm?action=retry&state=dead")
        yield page


def dead(engine):
    return sorted(call.id for call in tasks.find(engine, state="dead"))


def test_enter_in_the_empty_field_retries_no_call_that_has_committed(page, engine):
    expect(page.locator(".primary")).to_have_text("Retry only the other 2")
    page.get_by_label("From the step").press("Enter")
    expect(page.get_by_role("status")).to_have_text("Retried 2 calls.")
    assert dead(engine) == [1]


def test_a_typed_step_is_confirmed_first_and_retries_no_call_that_has_committed(page, engine):
    field = page.get_by_label("From the step")
    field.fill("reserve")
    expect(page.get_by_role("button")).to_have_text(["Check this step"])
    field.press("Enter")
    expect(page.locator(".primary")).to_have_text("Retry 2 calls from “reserve”")
    assert dead(engine) == [1, 2, 3]
    field.press("Enter")
    expect(page.get_by_role("status")).to_have_text("Retried 2 calls.")
    assert dead(engine) == [1]
    assert tasks.steps(engine, "default:2") == []


def test_the_second_button_retries_all_calls(page, engine):
    page.get_by_role("button", name="Retry 3 calls").press("Enter")
    expect(page.get_by_role("status")).to_have_text("Retried 3 calls.")
    assert dead(engine) == []
