"""A button does only what its page showed."""

import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import pytest
from sqlalchemy import MetaData

from qstore import Event, LocalQueueRepository, migrate, mount
from tests.support.dashboard_calls import SAME_ORIGIN, act, add, call, contents, text_of
from tests.support.dashboard_pages import Html

pytestmark = [pytest.mark.exhaustive_if(empty_engine="postgresql"), pytest.mark.slow]


@pytest.fixture(params=["localqueue", "transport"])
def mounted(request, empty_engine):
    stores = mount(MetaData(), queues=["mail"], ordered_queues=["orders"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    if request.param == "transport":
        return stores.transport(empty_engine, name="orders")
    return stores.localqueue(empty_engine, name="mail")


def take(queue):
    return queue.receive()[0] if isinstance(queue, LocalQueueRepository) else queue.claim("worker")


def add_delayed(queue, group="a"):
    is_local = isinstance(queue, LocalQueueRepository)
    id = queue.send("mail") if is_local else queue.publish(group, Event(kind="mail", data={}))
    queue.nack(take(queue), delay=3600)
    return id


def button(app, page):
    address = Html(call(app, page).get_data(as_text=True)).forms[0]
    # Each click has another token, as if it were that of another operator.
    return lambda: call(app, re.sub("token=[^&]*", f"token={uuid4()}", f"/{address}"), SAME_ORIGIN, method="POST")


def assert_refused(response, reason):
    assert (response.status_code, reason in text_of(response)) == (409, True)


def test_release_and_delete_need_the_state_that_their_page_showed(mounted, empty_engine, create):
    app, id = create(empty_engine), add_delayed(mounted)
    question = f"/confirm?action=delete&queue={mounted.name}&id={id}"
    delete = button(app, question)
    release = partial(act, app, "release", mounted.name, id=id, state="delayed", attempt=1)
    assert release().status_code == 303
    assert_refused(release(), "Now it is due")
    take(mounted)
    assert_refused(release(), "as queued. Now it is running")
    assert delete().location.endswith("count=0&skipped=1")
    release = button(app, question.replace("delete", "release"))
    assert release().status_code == 303
    take(mounted)
    assert_refused(release(), "A worker has taken it again")
    assert contents(empty_engine, mounted.name)["messages"] == {id: "in flight"}
    assert button(app, question)().location.endswith("count=1")
    assert_refused(release(), "It has left the queue")


def test_only_one_of_several_clicks_at_once_counts(mounted, empty_engine, create):
    release = button(create(empty_engine), f"/confirm?action=release&queue={mounted.name}&id={add(mounted)}")
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: release().status_code, range(4))) == [303, 409, 409, 409]


def test_a_message_that_has_died_again_is_left_alone(mounted, empty_engine, create):
    app, id, _ = create(empty_engine), add(mounted, dead="old"), add(mounted, dead="old")
    pages = (f"/message?id={id}", f"/confirm?action=delete-dead&id={id}", "/dead-letters?", "/confirm?action=redrive")
    *for_one, redrive_all = (button(app, f"{page}&queue={mounted.name}") for page in pages)
    mounted.redrive([id])
    mounted.dead_letter(take(mounted), "new")
    assert redrive_all().location.endswith("count=1&skipped=1")
    for click in for_one:
        assert click().location.endswith("count=0&skipped=1")
    assert contents(empty_engine, mounted.name)["dead"] == [id]


def test_make_due_changes_only_delayed_messages(mounted, empty_engine):
    first, other, second = (add_delayed(mounted, group) for group in "abc")
    held = add(mounted)
    assert mounted.make_due([]) == 0
    assert mounted.make_due([first, second, second, held, 99]) == 2
    assert mounted.make_due([first]) == 0
    states = {first: "ready", other: "delayed", second: "ready", held: "in flight"}
    assert contents(empty_engine, mounted.name)["messages"] == states
    taken = take(mounted)
    assert (taken.attempt, taken.previous_lease_expired) == (2, False)
