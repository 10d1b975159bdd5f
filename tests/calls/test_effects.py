"""Each command and button announces what a worker then does."""

import json
import re
import time

import pytest
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

import qstore
from qstore import steps
from tests.calls.commands import command
from tests.calls.trips import Trips
from tests.support.application import message, only_sqlite
from tests.support.dashboard_pages import browsing
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

REFS = r"((?:\w+:\d+(?:, )?)+)"
SENTENCES = {
    "started": rf"despite_cancelled will then start: {REFS}\.",
    "cancelled": rf"will be cancelled too: {REFS}\.",
    "failed": rf"in wait_for will get an error, and may run undos: {REFS}\.",
    "refused": r"(\w+:\d+): the call is past its deadline",
    "undone": r"A worker will run these pending undos: (.*?)\.",
}


class Shop:
    """Dead payments in both kinds of queue, and calls that wait for them in every way."""

    def __init__(self, app):
        app.clock.advance(time.time() - app.clock() - 600)  # the commands use the real time
        self.app = app
        self.undone = set()
        self.calls = {}

        @app.task(queue="orders", max_attempts=1)
        def charge() -> None:
            raise qstore.Reject("declined")

        @app.task(queue="reports")
        def book() -> None:
            raise qstore.Retry(86_400)

        @app.task()
        def act() -> None: ...

        @app.task(atomic=False, max_attempts=1, queue="orders")
        def fulfil(signal: str) -> None:
            ref = message().ref
            steps.options(undo=lambda _: self.undone.add(ref)).run("reserve", lambda: None)
            steps.wait_for("paid", steps.wait("named", signal, timeout=86_400))

        @app.task(atomic=False, max_attempts=1)
        def travel() -> None:
            ref = message().ref
            steps.options(undo=lambda _: self.undone.add(ref)).run("flight", lambda: None)
            steps.run("flight", lambda: None)  # a mistake, after which no undo runs

        self.charge, self.book, self.act, self.fulfil, self.travel = charge, book, act, fulfil, travel

    def send(self, name, task, *arguments, **options):
        if task in (self.charge, self.fulfil):
            options["group"] = name
        self.calls[name] = task.options(**options).send(self.app.engine, *arguments)
        return self.calls[name]

    def send_workflow(self, name, *dependencies):
        sent = self.send(name, self.fulfil, name)
        self.let_wait(name, *dependencies)
        return sent

    def let_wait(self, name, *dependencies):
        self.app.tasks.signal(self.app.engine, name, [call.ref for call in dependencies])

    def fill(self):
        payment = self.send("payment", self.charge)
        booking = self.send("booking", self.book)
        late = self.send("late", self.charge, expires=60)
        self.send("trip", self.travel)
        ship = self.send("ship", self.act, after=payment, despite_cancelled=True)
        self.send("after ship", self.act, after=ship, queue="reports")
        invoice = self.send("invoice", self.act, after=payment)
        self.send("after invoice", self.act, after=invoice)
        self.send("after that", self.act, after=self.calls["after invoice"], despite_dead=True)
        self.send("cleanup", self.act, after=ship, despite_dead=True)
        self.send("both", self.act, after=[payment, booking])
        workflow = self.send_workflow("workflow", payment)
        self.send("after workflow", self.act, after=workflow)
        self.send("after booking", self.act, after=booking)
        self.send("after late", self.act, after=late)
        first = self.send("cycle 1", self.fulfil, "cycle 1")
        second = self.send("cycle 2", self.act, after=[first, payment])
        self.let_wait("cycle 1", second)
        self.settle()
        self.app.clock.advance(300)
        return self

    def settle(self):
        while self.app.drain():
            pass

    def states(self):
        found = {call.ref: self.app.tasks.status(self.app.engine, call) for call in self.calls.values()}
        return {ref: status and status.state for ref, status in found.items()}

    def refs(self, *names):
        return {self.calls[name].ref for name in names}

    def command(self, line, answer="", code=0):
        return command(self.app, line.format(**self.calls), answer, code)

    def act_and_read(self, way):
        """Run a command, or press the button of a confirmation. Returns what the operator was told before."""
        if not way.startswith("confirm"):
            return self.command(way).stderr
        with browsing(self.app.engine) as visit:
            page = visit(way.format(**self.calls))
            for form in page.forms:
                visit(form, "POST")
        return page.text


def announced(text):
    return {kind: set(re.findall(r"\w+:\d+", " ".join(re.findall(words, text)))) for kind, words in SENTENCES.items()}


OF_PAYMENT = {"started": ["ship", "after that"], "cancelled": ["invoice", "after invoice"], "failed": ["workflow"]}
OF_BOOKING = {"cancelled": ["after booking"]}
OF_LATE = {"refused": ["late"]}
OF_ALL_DEAD = OF_PAYMENT | {"cancelled": ["invoice", "after invoice", "after late"]}
WAYS = {
    "cancel {payment.ref}": OF_PAYMENT,
    "cancel --state dead --yes": OF_ALL_DEAD | {"undone": ["trip"]},
    "dead-letters {payment.id} --queue orders --delete": OF_PAYMENT,
    "dead-letters --delete --no-keep-awaited --yes": OF_ALL_DEAD,
    "delete {booking.id} --queue reports": OF_BOOKING,
    "purge --queue reports --yes": OF_BOOKING,
    "retry --queue orders --state dead --yes": OF_LATE,
    "dead-letters --queue orders --redrive": OF_LATE,
    "confirm?action=cancel&queue=orders&id={payment.id}": OF_PAYMENT,
    "confirm?action=cancel&state=dead": OF_ALL_DEAD | {"undone": ["trip"]},
    "confirm?action=delete-dead&queue=orders&id={payment.id}": OF_PAYMENT,
    "confirm?action=delete-dead&queue=orders": OF_ALL_DEAD,
    "confirm?action=delete&queue=reports&id={booking.id}": OF_BOOKING,
    "confirm?action=retry&queue=orders&state=dead": OF_LATE,
    "confirm?action=redrive&queue=orders&id={late.id}": OF_LATE,
    "confirm?action=redrive&queue=orders": OF_LATE,
}
ON_SERVERS_IN_CI = ("cancel --state dead --yes", "dead-letters --queue orders --redrive")


@mysql_in_ci("app")
@pytest.mark.exhaustive_if(app=["postgresql", "mysql"], way=[way for way in WAYS if way not in ON_SERVERS_IN_CI])
@pytest.mark.parametrize("way", WAYS)
def test_a_worker_does_what_the_action_has_announced(app, way):
    shop = Shop(app).fill()
    before = shop.states()

    said = announced(shop.act_and_read(way))
    by_action = {ref for ref, state in shop.states().items() if state != before[ref]}
    shop.settle()

    assert said == {kind: shop.refs(*WAYS[way].get(kind, ())) for kind in SENTENCES}
    changed = {ref: state for ref, state in shop.states().items() if state != before[ref]}
    # A call that starts can succeed, and then lets its own waiters start as usual.
    in_turn = shop.refs("after ship", "cleanup") if said["started"] >= shop.refs("ship") else set()
    assert {ref for ref in changed if changed[ref] == "succeeded"} == said["started"] | in_turn
    assert {ref for ref in changed if changed[ref] == "cancelled"} - by_action == said["cancelled"]
    assert {ref for ref in changed if changed[ref] == "dead"} == said["failed"]
    assert not said["refused"].intersection(changed)
    assert shop.undone == said["undone"] | said["failed"]


@only_sqlite
def test_a_waiter_with_another_dependency_is_announced_apart(app):
    shop = Shop(app).fill()
    warning = shop.command("cancel {payment.ref}").stderr
    later = f"{shop.calls['both'].ref}, {shop.calls['cycle 2'].ref}"
    assert (
        f"2 waiting calls will never start, and will be cancelled once no other dependency is left: {later}." in warning
    )


@only_sqlite
def test_no_effect_is_announced_for_now_that_another_dependency_holds_back(app):
    shop = Shop(app)
    payments = [shop.send("payment", shop.charge), shop.send("deposit", shop.charge)]
    invoice = shop.send("invoice", shop.act, after=payments)
    receipt = shop.send("receipt", shop.act, after=invoice)
    shop.send("mail", shop.act, after=receipt, despite_dead=True)
    shop.send_workflow("workflow", *payments)
    shop.settle()

    first = shop.command("cancel {payment.ref}").stderr
    shop.settle()
    assert not any(announced(first).values())
    assert "2 waiting calls will never start" in first
    assert "1 waiting call will be released once no other dependency is left" in first
    assert "1 workflow in wait_for will get an error once no other dependency is left, and may run undos" in first
    assert list(shop.states().values()).count("queued") == 4

    second = announced(shop.command("cancel {deposit.ref}").stderr)
    assert second["cancelled"] == shop.refs("invoice", "receipt")
    assert second["started"] == shop.refs("mail")
    assert second["failed"] == shop.refs("workflow")


@only_sqlite
def test_without_an_effect_a_command_prints_nothing_more(app):
    shop = Shop(app).fill()
    done = shop.command(f"cancel {shop.calls['after late'].ref}")
    assert done.stdout == "1 call cancelled\n"
    assert done.stderr == ""
    assert shop.command("cancel {late.ref}").stderr == ""


@only_sqlite
def test_a_cancellation_says_that_it_skips_the_undos_of_a_call_that_died_in_them(app):
    shop = Shop(app)
    trips = Trips(app)
    sent = trips.start(trips.trip, "hotel", "unbook")
    undos = f"these pending undos: '<flight>' of {sent.ref}."
    assert f"A worker will run {undos}" in shop.command("retry --state dead", code=1).stderr
    assert f"A cancellation runs none of {undos}" in shop.command(f"cancel {sent.ref}").stderr
    assert trips.work() == []


@only_sqlite
def test_only_a_deletion_that_keeps_awaited_calls_stops_if_the_waiters_are_unknown(app, monkeypatch):
    shop = Shop(app).fill()
    before = shop.states()

    def fail(*_):
        raise OperationalError("SELECT", {}, Exception("permission denied"))

    monkeypatch.setattr("qstore.explore.effects.waiters._rows", fail)
    shop.command("dead-letters --delete --yes", code=1)
    assert shop.states() == before

    done = shop.command("cancel {payment.ref}")
    assert "Could not find out what this sets in motion" in done.stderr
    assert done.stdout == "1 call cancelled\n"


def with_unneeded_calls(app):
    """Return a shop with two dead calls that nothing needs, after five that are needed."""
    shop = Shop(app)

    @app.task(atomic=False)
    def order(session: Session) -> None:
        if "child" not in shop.calls:
            shop.calls["child"] = shop.charge.options(group="child").send(session)
            session.commit()
        steps.run("share", shop.charge.options(group="shared", unique="shared", unique_for=3600).send, session)
        steps.sleep("pack", 86_400)

    shop.send("shared", shop.charge, unique="shared", unique_for=3600)
    shop.send("order", order)
    shop.fill()
    shop.send("old 1", shop.charge)
    shop.send("old 2", shop.charge)
    shop.settle()
    app.clock.advance(120)
    return shop


@mysql_in_ci("app")
def test_a_deletion_changes_no_other_call_and_loses_no_undo(app):
    shop = with_unneeded_calls(app)
    before = shop.states()

    done = shop.command("dead-letters --delete --older-than 1m", answer="y\n")
    shop.settle()

    assert "Keeping 5 dead calls for" in done.stderr
    assert "Delete 2 dead letters of" in done.stderr
    assert "orders: 2 deleted, 4 kept" in done.stdout
    assert shop.states() == before | dict.fromkeys(shop.refs("old 1", "old 2"), "cancelled")


@only_sqlite
def test_kept_calls_are_no_error_and_do_not_count_towards_the_maximum(app):
    shop = with_unneeded_calls(app)
    options = "--queue orders --delete --keep-awaited"

    done = shop.command(f"dead-letters {options} -n 1 --yes --json")
    assert json.loads(done.stdout) == {"store": "transport", "queue": "orders", "count": 1, "kept": 4}
    assert shop.states()[shop.calls["old 2"].ref] == "dead"
    assert shop.command(f"dead-letters {{payment.id}} {options}").stdout == "orders: 0 deleted, 1 kept\n"
    shop.command(f"dead-letters {{payment.id}} 999 {options}", code=1)


@only_sqlite
@pytest.mark.parametrize("option", ["--keep-awaited", "--no-keep-awaited"])
def test_keep_awaited_needs_delete(app, option):
    assert f"{option}: expected --delete too" in str(command(app, f"dead-letters {option}", code=1).exception)


@mysql_in_ci("app")
@pytest.mark.parametrize("replacements", [2, 12])
def test_the_waiter_of_a_superseded_call_is_announced_for_its_successor(app, replacements):
    record = app.recorder()
    report = record.options(unique="report", replace=True, delay=3600)
    newest = report.send(app.engine, 0)
    mail = record.options(after=newest).send(app.engine)
    for number in range(replacements):
        newest = report.send(app.engine, number + 1)

    assert f"1 waiting call will be cancelled too: {mail.ref}." in command(app, f"cancel {newest.ref}").stderr
