"""The public writes that an application can leave uncommitted. A new write is one entry of `WRITES`."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

import qstore
from tests.open_transactions.states import COMMITTED, DEAD, DELAYED, RESTING, STATES, WAITING, WITH_UNDO

ALL = frozenset(STATES)
WITH_KEY = frozenset({"ready", "limited", "paused", "later in its group"})
"""States in which a call still has its `unique` key."""
COME_BACK = frozenset({*DEAD, *DELAYED})
"""States from which a call starts again after the transaction, without a stored step."""


@dataclass
class Write:
    """A write, and the states of the calls that its commit changes. All other calls must succeed once."""

    apply: Callable
    """Takes the application, the session, a queue's name and calls of this queue."""
    states: Collection = ALL
    queues: Collection = ("plain", "ordered")
    cancels: Collection = ()
    deletes: Collection = ()
    acks: Collection = ()
    kills: Collection = ()
    frees: Collection = ()
    replaces: Collection = ()
    adds: Collection = ()
    supersedes: Collection = ()
    ends_leases: bool = False
    """Whether a running call starts once more."""
    locks_groups: bool = True
    """Whether a write to a later call of a group may hold back its running call."""
    reads_calls: bool = True
    """Whether the write is about its calls. If not, it changes the same rows for any calls."""
    misses: Collection = ()
    """States in which it finds no row. At REPEATABLE READ, InnoDB then locks a gap, so MySQL's case leaves them out."""
    locks_gaps: bool = False
    """Whether it always does so. MySQL's case is then READ COMMITTED. The manual names both limits."""
    afterwards: Callable = lambda app, queue: None


def each(write):
    return lambda app, session, queue, calls: [write(app, session, call) for call in calls]


def on_queue(write):
    return lambda app, session, queue, calls: write(app.repository(session, queue), [call.id for call in calls])


def claimed(write):
    """Claim the ready calls in the transaction, and pass the repository and the leases to `write`."""

    def apply(app, session, queue, calls):
        store = app.repository(session, queue)
        leases = store.claim_many("request", 10, 1) if queue == "ordered" else store.receive(10, visibility_timeout=1)
        assert len(leases) == len(calls)
        write(store, leases)

    return apply


def each_claimed(method, *args):
    return claimed(lambda store, leases: [getattr(store, method)(lease, *args) for lease in leases])


def new(call):
    return call.arguments | {"version": "new"}


def send_unique(**options):
    return each(lambda app, session, call: call.task.options(unique=call.name, **options).send(session, **new(call)))


def add_watched_row(app, session, call):
    session.add(app.Request(task=call.task.name, **new(call)))
    session.flush()


def message(call):
    fields = {"kind": call.task.name, "data": new(call)}
    return qstore.Event(**fields) if call.queue == "ordered" else fields


def publish(app, session, queue, calls):
    store, (first, *others) = app.repository(session, queue), calls
    if queue == "ordered":
        store.publish(first.name, message(first))
        store.publish_many((call.name, message(call)) for call in others)
    else:
        store.send(message(first))
        store.send_many(map(message, others))


def write_keys(app, session, call):
    kv = app.tasks.stores.localkv(session)
    kv.put(call.name, b"1", ttl=0.1)
    kv.increment("requests")
    kv.compare_and_set(f"cart {call.name}", None, b"1")
    kv.delete(f"cart {call.name}")
    kv.typed(int).update("requests", lambda count: count + 1)
    kv.touch("requests", 60)
    kv.pop(call.name)
    kv.delete_many([call.name, "requests"])
    kv.delete_prefix("q")  # the keys of the calls must stay, and stay unlocked
    kv.purge_expired()


def publish_entries(app, session, call):
    """A connection locks the topic at once, and a session only during its commit."""
    stores = app.tasks.stores
    stores.localkv(session.connection()).topic("of the connection", str).publish(call.name)
    stores.localkv(session).topic("of the session", str).publish(call.name)


def all_in_state(method, **options):
    def apply(app, session, queue, calls):
        for state in dict.fromkeys(call.state for call in calls):
            getattr(app.tasks, method)(session, queue=queue, arguments={"state": state}, **options)

    return apply


READY = {"ready"}

WRITES = {
    "cancel": Write(
        each(lambda app, session, call: app.tasks.cancel(session, call.ref)), cancels=ALL, locks_groups=False
    ),
    "cancel_all": Write(all_in_state("cancel_all"), cancels=ALL, locks_groups=False),
    "retry_all": Write(all_in_state("retry_all"), frees={"dead", *DELAYED}),
    "retry": Write(each(lambda app, session, call: app.tasks.retry(session, call.ref)), frees={"dead", *DELAYED}),
    "from_step": Write(
        each(lambda app, session, call: app.tasks.retry(session, call.ref, from_step="book")),
        states={"undone", *WITH_UNDO},
        frees={"undone"},
    ),
    "all from_step": Write(all_in_state("retry_all", from_step="book"), frees={"undone"}),
    "failed_steps": Write(
        each(lambda app, session, call: app.tasks.retry(session, call.ref, failed_steps=True)),
        states=ALL - {"undone"},
        frees={"dead"},
    ),
    "signal": Write(each(lambda app, session, call: app.tasks.signal(session, call.name)), frees=WAITING),
    "send": Write(each(lambda app, session, call: call.task.send(session, **new(call))), adds=ALL),
    "send_many": Write(each(lambda app, session, call: call.task.send_many(session, [new(call)])), adds=ALL),
    "send_on_commit": Write(each(lambda app, session, call: call.task.send_on_commit(session, **new(call))), adds=ALL),
    "tasks.on": Write(each(add_watched_row), adds=ALL),
    "after": Write(
        each(lambda app, session, call: call.task.options(after=call.ref).send(session, **new(call))),
        queues=["plain"],
        adds=ALL,
    ),
    "unique": Write(send_unique(), adds=ALL - WITH_KEY),
    "replace": Write(send_unique(replace=True), supersedes=COME_BACK, replaces=WITH_KEY, adds=ALL - WITH_KEY),
    "debounce": Write(
        send_unique(replace=True, delay=0.1, max_delay=1),
        queues=["plain"],
        supersedes=COME_BACK,
        replaces=WITH_KEY,
        adds=ALL - WITH_KEY,
    ),
    "publish": Write(publish, adds=ALL),
    "rewrite": Write(
        each(lambda app, session, call: app.repository(session, call.queue).rewrite(call.id, message(call))),
        states={"ready", "later in its group", "running", "succeeding", "failing", "delayed", "dead"},
        replaces=WITH_KEY,
    ),
    "delete": Write(on_queue(lambda store, ids: list(map(store.delete, ids))), deletes=ALL - DEAD),
    "release": Write(
        on_queue(lambda store, ids: list(map(store.release, ids))), ends_leases=True, frees=DELAYED, kills=COMMITTED
    ),
    "make_due": Write(on_queue(lambda store, ids: store.make_due(ids)), frees=DELAYED),
    "redrive": Write(on_queue(lambda store, ids: store.redrive(ids)), frees={"dead"}, misses=ALL - DEAD),
    "delete_dead_letters": Write(
        on_queue(lambda store, ids: store.delete_dead_letters(ids)), deletes=DEAD, misses=ALL - DEAD
    ),
    # With a running worker, `purge` and the claims would also touch the ticks.
    "purge": Write(
        on_queue(lambda store, ids: store.purge()), RESTING, ["plain"], deletes=ALL - DEAD - WITH_UNDO, locks_gaps=True
    ),
    "ack": Write(each_claimed("ack"), READY, acks=ALL),
    "ack_many": Write(claimed(lambda store, leases: store.ack_many(leases)), READY, acks=ALL),
    "nack": Write(each_claimed("nack"), READY),
    "give_back": Write(each_claimed("give_back"), READY),
    "extend": Write(each_claimed("extend", 2), READY),
    "dead_letter": Write(each_claimed("dead_letter"), READY, kills=ALL),
    "pause": Write(
        on_queue(lambda store, ids: (store.resume(), store.pause())),
        reads_calls=False,
        afterwards=lambda app, queue: app.repository(app.engine, queue).resume(),
    ),
    "pause a task": Write(
        lambda app, session, queue, calls: app.tasks.pause(session, f"{queue}_atomic"),
        reads_calls=False,
        afterwards=lambda app, queue: app.tasks.resume(app.engine, f"{queue}_atomic"),
    ),
    "resume a task": Write(
        each(lambda app, session, call: app.tasks.resume(session, call.task)), {"paused"}, frees=ALL
    ),
    "localkv": Write(each(write_keys), reads_calls=False),
    "topic": Write(each(publish_entries), reads_calls=False),
}
