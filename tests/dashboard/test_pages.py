"""The HTML of the dashboard's pages. `test_browser.py` has what needs a browser."""

import pytest
from sqlalchemy import MetaData

import qstore
from qstore.activity.records import Attempt, Presence, RunningMessage, Total
from qstore.dashboard.pages import PAGES
from qstore.dashboard.pages.payloads import indented
from qstore.explore.doctor import examine
from qstore.explore.rows import limits
from qstore.explore.rules.records import Problem
from tests.support.dashboard_pages import Shop, browsing, crawl

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

FIELDS = ("payload", "event", "cache", "group", "kind", "error", "reason", "traceback", "worker", "note")
SECRETS = ("payload", "event", "group", "traceback")


def markup(field):
    return f"\"'><x-{field} x-on=1>&amp;#?"


@pytest.fixture(scope="module")
def marked(tmp_path_factory):
    """A shop with HTML in each text that an application or a worker stores."""
    engine = qstore.open_engine(tmp_path_factory.mktemp("pages") / "shop.sqlite", durability="normal")
    shop, kind, worker, group = Shop(engine), markup("kind"), markup("worker"), markup("group")
    shop.mails.send_many([{"kind": kind, "data": markup("payload")}, markup("payload")])
    shop.mails.dead_letter(shop.mails.receive()[0], markup("reason"))
    shop.orders.publish_many([(group, qstore.Event(kind=kind, data={"text": markup("event")}))] * 2)
    shop.orders.dead_letter(shop.orders.claim(worker), markup("reason"))
    shop.orders.claim(worker, visibility=7200)
    shop.orders.pause(markup("note"))
    shop.keys.cache(markup("cache"), int, ttl=3600).put("key", 1)
    shop.activity.record_many(
        Attempt(queue, 1, None, kind, 1, "dead-lettered", worker, 0.1, markup("error"), markup("traceback"))
        for queue in ("mails", "orders")
    )
    shop.activity.add_totals([Total("mails", kind, succeeded=5, failed=1)])
    running = [RunningMessage("orders", 2, kind, 1)]
    shop.activity.note_worker(Presence(worker, ["mails", "orders"], 5, "1.0", kinds=[kind], messages=running))
    yield shop
    engine.dispose()


def test_html_in_stored_text_stays_text_on_every_page(marked):
    pages = crawl(marked.engine)
    assert {address.partition("?")[0].removeprefix("./") for address in pages} == set(PAGES)
    pages["with findings"] = marked.overview(examine(marked.engine))
    for address, page in pages.items():
        assert not [name for name in page.names if name.startswith("x-") or name == "style"], address
    text = " ".join(page.text for page in pages.values())
    assert [field for field in FIELDS if markup(field) not in text] == []


def test_a_reader_without_payloads_sees_no_payload_value_traceback_or_action(marked):
    pages = crawl(marked.engine, "read", show_payloads=False)
    source = " ".join(page.source for page in pages.values())
    assert [field for field in FIELDS if f"x-{field}" not in source] == list(SECRETS)
    assert all("read-only" in page.text and not page.forms for page in pages.values())
    assert not [address for address in pages if address.startswith("confirm")]


def test_a_confirmation_hides_the_payload(marked):
    with browsing(marked.engine, show_payloads=False) as visit:
        page = visit("confirm?action=delete&queue=mails&id=2")
    assert "Delete 1 call?" in page.text
    assert "x-payload" not in page.source


def test_values_that_an_error_quotes_are_hidden_with_the_payloads(shop):
    shop.add_dead_letters(1, "IntegrityError: UNIQUE\n[SQL: INSERT INTO cards VALUES (?)]\n[parameters: ('visa4111',)]")
    shop.add_failures(1, "ValidationError: card [type=int_parsing, input_value='visa4111', input_type=str]")
    shop.add_failures(1, "LockTimeout: the lock 'card:visa4111' was not free")
    shop.add_failures(1, "UndecodableValue: key 'card:visa4111' has another type")
    pages = crawl(shop.engine, show_payloads=False)
    assert [address for address, page in pages.items() if "visa4111" in page.source] == []
    assert "[parameters: (hidden)" in pages["dead-letters"].text
    assert "Retry 1 dead call?" in pages[pages["dead-letters"].link("Retry all")].text
    with browsing(shop.engine) as visit:
        assert "visa4111" in visit("dead-letters").text


def test_control_characters_are_visible(shop):
    shop.keys.cache("a\u202eb\nc", int, ttl=60).put("key", 1)
    shop.activity.record_many([Attempt("mails", 1, None, "welcome", 1, "failed", "w", 0.1, "Error", "one\x1b[0m\ntwo")])
    with browsing(shop.engine) as visit:
        page = visit("keys")
        assert "one\\x1b[0m\ntwo" in visit("message?queue=mails&id=1").source
    assert "cache:a\\u202eb\\nc:" in page.text
    assert "\u202e" not in page.source


def test_json_is_indented_without_changing_numbers_order_or_texts():
    assert indented('{"z":1.10,"a":[1e400, {}],"z":"\\"{, :"}') == (
        '{\n  "z": 1.10,\n  "a": [\n    1e400,\n    {}\n  ],\n  "z": "\\"{, :"\n}'
    )
    assert indented('{"cut": [1,2') == '{"cut": [1,2'


def test_empty_pages_say_what_to_do_next(shop):
    pages = crawl(shop.engine)
    assert "when your application sends them" in pages["queue?name=mails"].text
    assert "When a task raises an exception" in pages["failures"].text
    assert "when its last attempt has failed" in pages["dead-letters"].text
    assert "qstore work MODULE:WORKER" in pages["workers"].text
    assert "start its worker" in pages["schedules"].text
    assert "stores them with put" in pages["keys"].text


def test_pages_say_how_to_add_a_missing_store(tmp_path):
    metadata, engine = MetaData(), qstore.open_engine(tmp_path / "app.sqlite")
    qstore.mount(metadata, stores=["localqueue"])
    metadata.create_all(engine)
    with browsing(engine) as visit:
        assert all("--store activity" in visit(address).text for address in ("failures", "workers"))
        assert "There is no localkv" in visit("keys").text
    assert not crawl(engine)["queue?name=localqueue"].forms
    engine.dispose()


def test_pages_about_queues_say_that_a_file_has_only_keys(tmp_path):
    qstore.LocalKvRepository.open(tmp_path / "localkv.sqlite").close()
    with browsing(tmp_path / "localkv.sqlite") as visit:
        assert all("There is no queue here" in visit(address).text for address in ("./", "failures", "workers"))


def test_workers_warns_only_about_queues_that_are_used(empty_engine):
    metadata = MetaData()
    stores = qstore.mount(metadata, stores=["activity"], queues=["served", "waiting", "unused"])
    metadata.create_all(empty_engine)
    qstore.Worker(stores.localqueue(empty_engine, name="served"), print).drain()
    stores.localqueue(empty_engine, name="waiting").send({})
    with browsing(empty_engine) as visit:
        assert "No worker is alive for served, waiting." in visit("workers").text


def test_the_pages_of_a_list_have_each_row_once_and_keep_the_filter(shop):
    shop.add_dead_letters(51, "Timeout")
    shop.add_dead_letters(1, "Refused")
    shop.add_failures(1, "Refused")
    shop.add_failures(51, "Timeout")
    ids = shop.mails.send_many([{"kind": "welcome"}] * 51 + [{"kind": "other"}])
    with browsing(shop.engine) as visit:
        for address, expected in {
            "queue?name=mails&kind=welcome": ids[:51],
            "dead-letters?reason=Timeout": list(range(1, 52)),
            "failures?error=Timeout": list(range(51, 0, -1)),
        }.items():
            first = visit(address)
            last = visit(first.link("Next page"))
            assert (first.ids, last.ids, last.link("Next page")) == (expected[:50], expected[50:], None)
            assert visit(last.link("First page")).ids == first.ids


def test_a_filter_that_stopped_says_so_and_can_go_on(shop, monkeypatch):
    monkeypatch.setattr(limits, "SEARCHED", 3)
    ids = shop.mails.send_many([{"kind": "welcome"}] * 4 + [{"kind": "other"}])
    with browsing(shop.engine) as visit:
        first = visit("queue?name=mails&kind=other")
        assert "The search stopped" in first.text
        assert "No message matches" not in first.text
        assert visit(first.link("Continue the search")).ids == ids[4:]


def test_rare_errors_of_dead_letters_are_folded(shop):
    for number in range(12):
        shop.add_dead_letters(1, f"KeyError: {'x' * (number + 1)}")
    with browsing(shop.engine) as visit:
        page = visit("dead-letters")
    assert "2 more errors" in page.text
    assert [text for _, text in page.links].count("Retry all") == 12


@pytest.mark.parametrize("reason", ["", "Timeout\nafter 3 s"])
def test_redrive_all_of_a_group_changes_only_those_that_the_confirmation_counted(shop, reason):
    shop.add_dead_letters(2, reason)
    shop.add_dead_letters(1, f"{reason} again")
    with browsing(shop.engine) as visit:
        confirmation = visit(visit("dead-letters").link("Retry all"))
        assert "Retry 2 dead calls?" in confirmation.text
        assert "refresh.js" not in confirmation.source
        shop.add_dead_letters(1, reason)
        result = visit(confirmation.forms[0], "POST")
    assert "Retried 2 calls." in result.text
    assert result.ids == [3, 4]


def test_a_bulk_action_leaves_an_earlier_message_that_dies_after_the_confirmation(shop):
    shop.mails.send("slow")
    [slow] = shop.mails.receive()
    shop.add_dead_letters(1, "Timeout")
    with browsing(shop.engine) as visit:
        confirmation = visit("confirm?action=delete-dead&queue=mails")
        shop.mails.dead_letter(slow, "Timeout")
        result = visit(confirmation.forms[0], "POST")
    assert "Deleted 1 dead letter." in result.text
    assert result.ids == [slow.id]


def test_the_overview_names_a_group_that_waits_behind_a_failing_message(shop):
    shop.activity.note_worker(Presence("w", ["mails", "orders"], 5, "1.0"))
    shop.orders.publish_many([("acme", qstore.Event(kind="charge"))] * 2)
    shop.orders.nack(shop.orders.claim("w"), delay=600)
    assert "All is well" in shop.overview(examine(shop.engine)).text
    shop.orders.release(1)
    shop.orders.nack(shop.orders.claim("w"), delay=600)
    page = shop.overview(examine(shop.engine))
    assert "Group 'acme' is blocked: its first call waits for attempt 3" in page.text
    assert page.link("Open the call") == "call?ref=orders%3A1"


def test_commands_name_the_mount_that_the_dashboard_shows(shop):
    shop.add_dead_letters(1, "Timeout")
    with browsing(shop.engine, naming=qstore.Naming("qstore_")) as visit:
        assert "--redrive --prefix qstore_" in visit("message?queue=mails&id=1").text


def test_a_wrong_address_gets_a_clear_error_and_none_of_its_text_becomes_a_result(marked):
    with browsing(marked.engine) as visit:
        assert "There is no queue 'post'" in visit("queue?name=post", status=404).text
        assert "expected a whole number" in visit("message?queue=mails&id=one", status=400).text
        assert (
            "no longer has the dead call mails:2" in visit("confirm?action=redrive&queue=mails&id=2", status=404).text
        )
        assert "call us" not in visit("?done=redrive&count=call+us").source


def test_the_verdict_waits_for_doctor_and_hints_do_not_spoil_it(shop):
    shop.mails.delete(shop.mails.send("gone"))  # otherwise, doctor finds an attempt of an id that was never given out
    shop.add_failures(1, "Timeout")
    assert "Checking…" in shop.overview(None).text
    page = shop.overview(examine(shop.engine))
    assert "All is well" in page.text
    assert "1 attempt failed in the last hour with: Timeout" in page.text
    shop.add_failures(2, "Timeout")
    assert "needs attention" not in shop.overview(None).text  # these messages are no longer in the queue
    shop.mails.send_many(["a", "b"])
    shop.add_failures(3, "Timeout")
    assert "1 thing needs attention" in shop.overview(None).text


def test_each_problem_is_listed_once_and_leaves_before_doctor_runs_again(shop):
    shop.activity.note_worker(Presence("w", ["mails", "orders"], 5, "1.0"))
    shop.add_dead_letters(2, "Timeout")
    shop.mails.pause("new server")
    seq, _ = shop.orders.publish_many([("acme", qstore.Event(kind="ship"))] * 2)
    shop.orders.nack(shop.orders.claim("w"), delay=7200)
    findings = examine(shop.engine)
    assert {each.kind for each in findings} >= {"paused", "dead letters", "blocked"}
    page = shop.overview(findings)
    assert "3 things need attention" in page.text
    assert f"qstore retry 'my shop.sqlite' orders:{seq}" in page.text
    assert page.link("Open the call") == f"call?ref=orders%3A{seq}"
    shop.mails.resume()
    shop.mails.redrive()
    shop.orders.release(seq)
    assert "All is well" in shop.overview(findings).text


def test_the_table_counts_the_failures_of_a_concern_before_workers_write_their_totals(shop):
    shop.add_failures(7, "Timeout")
    page = shop.overview([])
    assert "7 attempts failed" in page.text
    assert page.link("7") == page.link("See the failures")


def test_backticks_in_a_finding_do_not_reveal_hidden_values(shop):
    findings = [Problem("failing", "it failed with [parameters: ('see `visa` 4111',)]", queue="mails")]
    assert "4111" in shop.overview(findings).source
    hidden = shop.overview(findings, show_payloads=False)
    assert "[parameters: (hidden)" in hidden.text
    assert "visa" not in hidden.source
    assert "4111" not in hidden.source


def test_a_finding_about_the_database_has_its_short_name(shop):
    page = shop.overview([Problem("write lock", "the file is locked", subject=shop.engine.url.database)])
    assert "<strong>shop.sqlite</strong>" in page.source
