"""What programs can see of calls, since 0.3.0: commands, errors, `tasks.Call`, rows of views, and dashboard pages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session
from werkzeug.test import Client

import qstore
from tests.releases.in_process import succeed
from tests.releases.programs.facts import Facts, command_probes
from tests.releases.programs.shop import row_facts

APPLICATION = """\
from datetime import UTC, datetime

import qstore
from qstore import steps
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker

metadata, engine = MetaData(), create_engine("sqlite:///shop.sqlite")
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])
metadata.create_all(engine)

@tasks.task(keep_result=86_400, cron="@yearly")
def note(text: str = "tick") -> str:
    if text == "arg_dead":
        raise qstore.Reject("the_error")
    return f"result_of_{text}"

@tasks.task(queue="orders", group="customer")
def order(customer: str) -> None: ...

@tasks.task(limit=qstore.Limit(rate=1, period=86_400))
def limited(text: str) -> None: ...

@tasks.task(atomic=False)
def flow(text: str) -> None:
    steps.run("the_step", note, "step")
    steps.wait("the_wait", "the_signal", 86_400)

note.send(engine, "arg_good")  # default:1
note.send(engine, "arg_dead")
tasks.cancel(engine, note.send(engine, "arg_cancelled"))
note.options(expires=datetime(2020, 1, 1, tzinfo=UTC)).send(engine, "arg_expired")
note.options(after=note.options(delay=86_400).send(engine, "arg_delayed")).send(engine, "arg_after")
flow.send(engine, "arg_flow")  # default:7
limited.send_many(engine, [{"text": "arg_first"}, {"text": "arg_limited"}])
order.send(engine, "arg_ada")
worker = tasks.worker(sessionmaker(engine))
worker.drain()
order.send(engine, "arg_running")
tasks.stores.transport(engine, name="orders").claim("worker", 86_400)
"""

COMMANDS = """\
calls shop.sqlite
calls shop.sqlite default:1
calls shop.sqlite default:2
calls shop.sqlite default:7
calls shop.sqlite default:999
calls shop.sqlite --task note --queue default --state dead --arg text=arg_dead --since 1h --until 0s -n 5
calls shop.sqlite --group arg_running
explain shop.sqlite --id 3 --queue default
explain shop.sqlite --id 6 --queue default
explain shop.sqlite --id 7 --queue default
explain shop.sqlite --id 9 --queue default
doctor shop.sqlite
export shop.sqlite shop.jsonl
schedules released_desk:worker --run note
retry shop.sqlite default:2
retry shop.sqlite default:1
retry shop.sqlite --task note --state queued --yes
cancel shop.sqlite default:7
cancel shop.sqlite default:7
cancel shop.sqlite --task limited --yes"""

PAGES = (
    *("calls", "calls?search=text%3Darg_good", "calls?search=default:5", "calls?task=flow", "calls?queue=orders"),
    *("calls?state=expired", "calls?group=arg_ada", "calls?until=1d", "call?ref=default:1", "call?ref=default:7"),
    *("call?ref=nothing", "tasks?span=14d&sort=mean_duration", "task?name=note&span=1d"),
)
WORDS = {
    "calls": ["arg_good", "arg_expired", "arg_delayed", "arg_flow", "arg_running"],
    "call": ["result_of_arg_good", "the_step", "result_of_step", "the_signal"],
    "tasks": ["limited"],
    "task": ["the_error"],
}
"""Stored texts that a page shows, unless a query parameter filters them out."""


def page_facts(client: Client, address: str) -> Facts:
    response = client.get(f"/{address}", follow_redirects=True)
    yield f"status {response.status_code}"
    for word in WORDS[address.partition("?")[0]]:
        yield f"{'shows' if word in response.text else 'leaves out'} {word}"


def call_facts(desk: Any) -> Facts:
    """The state of each call, the errors of `result`, the attributes of `tasks.Call`, and the columns of CSV."""
    yield from (f"{call.ref} is {call.state}" for call in desk.tasks.find(desk.engine))
    for ref in (f"default:{id}" for id in (2, 3, 4, 5, 999)):
        try:
            desk.note.result(desk.engine, ref)
        except qstore.QstoreError as error:
            yield f"the error of {ref} has the code {error.code!r} and the state {getattr(error, 'state', None)!r}"
            yield from (f"the error of {ref} has .{each}" for each in vars(error) if not each.startswith("_"))
    with Session(desk.engine) as session:
        for call in session.scalars(select(desk.tasks.Call)):
            for name in (each for each in dir(qstore.CallStatus) if not each.startswith("_") and hasattr(call, each)):
                yield f"Call.{name} of {call.ref} is a {type(getattr(call, name)).__name__}"
    header = succeed("calls", "shop.sqlite", "--csv").splitlines()[0]
    yield from (f"CSV column {place} is {name}" for place, name in enumerate(header.split(","), 1))


def probes() -> Iterator[tuple[str, Callable[[], Facts]]]:
    """Create the application in the working directory, which must be on `sys.path`."""
    Path("released_desk.py").write_text(APPLICATION)
    desk = import_module("released_desk")
    yield "calls", partial(call_facts, desk)
    yield "view.activity.attempts()", partial(row_facts, lambda view: view.activity.attempts())
    yield "view.browse.message()", partial(row_facts, lambda view: view.browse.message("default", 6))
    client = Client(import_module("qstore.dashboard").wsgi(desk.engine, authorize=lambda _: "write"))
    for address in PAGES:
        yield f"the page /{address}", partial(page_facts, client, address)
    yield from command_probes(COMMANDS).items()
