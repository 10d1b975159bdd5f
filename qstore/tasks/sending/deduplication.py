"""Deduplication with `unique=`: the sender writes a key to the localkv, in the transaction of the message.

The key stays locked until the commit. The worker must delete it before the task starts: see `unique_keys`.

The key's value is the id of its *holder*: the call that was sent with it. With `replace`, a send overwrites a holder
that still waits, and *supersedes* the older calls that workers have claimed (see `calls/superseding.py`). With
`max_delay`, it also *debounces*: it moves the holder to a later time.

A key contains a *scope*: the first queue of its `Tasks` at the time of the send. A deployment can put another queue
first, so a sender that does not find its key also looks for it with each other queue as the scope.
"""

from hashlib import sha256
from urllib.parse import quote

from qstore.calls.causes import Cause, cause_key
from qstore.calls.ending import end_calls
from qstore.calls.parking import Parked
from qstore.calls.readiness import is_alive
from qstore.calls.stored import CallId, CallPayload, StoredCall
from qstore.calls.stores import CallStores
from qstore.calls.superseding import latest_key, note_latest
from qstore.localkv.arguments import LONGEST_KEY
from qstore.localqueue import LocalQueueRepository
from qstore.queues.internals import internals
from qstore.tasks.sending.message import OutgoingMessage
from qstore.tasks.sent import Sent

KEY_LIFETIME = 90 * 86400
"""Seconds for which a key outlasts its message's delay. It expires only if no worker ever gets the message."""


def key_of(scope: str, task: str, unique: str, *, has_period: bool) -> str:
    """Return the localkv key for a `unique` value. `scope` tells apart the tasks of several `Tasks` on one base."""
    kind = "unique_for" if has_period else "unique"
    rest = f"{scope}:{quote(task, safe='')}:{unique}"  # a colon in the name would make two keys equal
    key = f"qstore:{kind}:{rest}"
    if len(key.encode()) <= LONGEST_KEY:
        return key
    return f"qstore:{kind}:{sha256(rest.encode()).hexdigest()}"


def take_key(stores: CallStores, message: OutgoingMessage) -> Sent | None:
    """Lock the unique key of a message. Returns the earlier call that it duplicates, or None if it must be sent.

    With `replace`, that earlier call gets the contents of the message.
    """
    if message.options.unique_for is not None:
        return _take_key_for_period(stores, message)
    localkv = stores.localkv
    id = localkv.increment(message.key, 0)  # locks and reads the key, also a missing key
    if not id and _adopt_earlier_key(stores, message):
        id = localkv.increment(message.key, 0)
    for key in _former_keys(message):  # old code must not give newer arguments to a call that this send supersedes
        former_id = localkv.increment(key, 0)
        if former_id:
            id = 0  # old code has sent a call since, which only a call with a higher id can supersede
        localkv.delete(key)
    if not id:
        return None
    holder = _waiting_holder(stores, message, id)
    if holder is None:
        return None
    if message.options.replace:
        is_replaced = _replace(stores, holder, message)
        if not is_replaced:
            return None
    _supersede(stores, message, CallId(holder.queue, holder.id), message.delay)
    return Sent(holder.queue, holder.id, is_new=False)


def _adopt_earlier_key(stores: CallStores, message: OutgoingMessage) -> bool:
    """If a message's key is in use in another scope, give the message that key instead. Returns whether it has."""
    keys = _keys_in_other_scopes(message)
    if not keys:
        return False
    # A call that has started has no key any more, but only a note in its own scope can supersede its retries.
    notes = {latest_key(key): key for key in keys if message.options.replace}
    found = stores.localkv.get_many([*keys, *notes])
    in_use = [key for key in keys if key in found] + [key for note, key in notes.items() if note in found]
    if not in_use:
        return False
    stores.localkv.delete(message.key)
    message.key = in_use[0]
    message.fields["unique"] = message.key
    return True


def _keys_in_other_scopes(message: OutgoingMessage) -> list[str]:
    """Return the keys that a message would have if another queue were the first, in the order of the queues."""
    unique = message.options.unique or ""
    has_period = message.options.unique_for is not None
    keys = (key_of(queue, message.fields["kind"], unique, has_period=has_period) for queue in message.tasks.all_queues)
    return [key for key in keys if key != message.key]


def _take_key_for_period(stores: CallStores, message: OutgoingMessage) -> Sent | None:
    """Take the key of a message with `unique_for`, and return None. If it is taken, return the call that has it."""
    while True:
        is_taken = stores.localkv.put(message.key, b"", ttl=message.options.unique_for, if_not_exists=True)
        if is_taken:
            break
        earlier = stores.localkv.get(message.key)
        if earlier is not None:  # otherwise, it has just expired
            return _skipped_for(earlier)
    other_keys = _keys_in_other_scopes(message)
    found = stores.localkv.get_many(other_keys) if other_keys else {}
    if not found:
        return None
    stores.localkv.delete(message.key)
    return _skipped_for(next(iter(found.values())))


def _skipped_for(ref: bytes) -> Sent:
    queue, _, number = ref.decode().rpartition(":")
    return Sent(queue, int(number or 0), is_new=False)


def save_key(stores: CallStores, message: OutgoingMessage, sent: Sent, delay: float) -> None:
    """Let the key point to the call that was sent. So does the cause of a call that the send has cancelled."""
    _supersede(stores, message, CallId(sent.queue, sent.id), delay)
    if message.predecessor is not None:
        stores.localkv.put(cause_key(message.predecessor), Cause("newer call", sent.ref).encode())
    period = message.options.unique_for
    if period is None:
        stores.localkv.put(message.key, b"%d" % sent.id, ttl=delay + KEY_LIFETIME)
    else:
        # While a deployment adds a first queue, the old senders only look in the scope of what is now the second.
        keys = [message.key, *_keys_in_other_scopes(message)[:1]]
        stores.localkv.put_many(dict.fromkeys(keys, sent.ref.encode()), ttl=period)


def _supersede(stores: CallStores, message: OutgoingMessage, call: CallId, delay: float) -> None:
    """With `replace`, note this call as the latest of its key, so that workers drop the older calls."""
    if message.options.replace:
        for key in (message.key, *_former_keys(message)):
            note_latest(stores, key, call, delay)


def _former_keys(message: OutgoingMessage) -> list[str]:
    """With `replace`, return the keys that a message would have under the former names of its task."""
    tasks = message.tasks
    name = message.fields["kind"]
    unique = message.options.unique
    if unique is None or not message.options.replace:
        return []
    names = sorted(set(tasks.former_names_of(name)) - {name})
    return [key_of(tasks.all_queues[0], former, unique, has_period=False) for former in names]


def _waiting_holder(stores: CallStores, message: OutgoingMessage, id: int) -> StoredCall | None:
    """Return the call to which a key points, in any queue, if it waits for its first attempt and can still start."""
    may_be_hidden = True
    for name in dict.fromkeys((message.options.queue, *stores.names)):
        if may_be_hidden:
            # Claims skip a locked message. So a steady stream of senders must not lock a holder that they can see.
            exists = internals(stores.queue(name)).refresh(id, only_if_hidden=not message.options.replace)
            if not exists:
                continue
        for call in stores.calls(name, [id]):
            if call.unique_key == message.key:
                if not call.attempts and is_alive(stores, call):
                    return call
                may_be_hidden = False
    return None


def _replace(stores: CallStores, old: StoredCall, message: OutgoingMessage) -> bool:
    """Give a waiting call the contents of a message. Returns False if the message must be sent as a new call.

    That is so if a worker has claimed the old call, or if the group has changed, which cancels the old call. A parked
    call is woken if its limit has changed, or its deadline has become earlier.
    """
    queue = stores.queue(old.queue)
    options = message.options
    fields = message.fields.copy()
    parked = Parked(stores).get(old.queue, old.id) if stores.activity.has_calls() else None
    limit_queues = message.tasks.limit_queues_of(StoredCall(old.queue, old.id, old.task, dict(fields)))
    new_group = message.group if options.is_ordered else None
    has_new_group = old.group != new_group
    # Under a pause or the same limit, the call stays parked. After a wake-up, a worker would claim it.
    must_wake = False
    if parked is not None and parked.reason != "pause":
        must_wake = all(limit_queue.key != parked.key for limit_queue in limit_queues)
    deadline = _reschedule(stores, old, message, is_parked=parked is not None)
    if deadline is not None:
        fields["expires_at"] = deadline
        if parked is not None:
            # A parked call is due at its old deadline. A worker parks it again until the new one.
            must_wake |= old.deadline is None or deadline < old.deadline
    payload = dict(fields) if old.group else CallPayload(fields)
    is_rewritten = queue.rewrite(old.id, payload)
    if not is_rewritten:  # a worker has claimed it since
        return False
    end_calls(
        stores,
        [old],
        "cancelled" if has_new_group else "replaced",
        has_rows=must_wake or has_new_group,
        cause=Cause("newer call"),
    )
    if has_new_group:
        queue.delete(old.id)  # in its old group, it could run beside the calls of its new group
        message.predecessor = old.ref
        return False
    if must_wake:
        queue.make_due([old.id])
    return True


def _reschedule(stores: CallStores, old: StoredCall, message: OutgoingMessage, *, is_parked: bool) -> float | None:
    """Debounce a call that a message replaces. Returns its new deadline, or None if the message has no `expires`."""
    options = message.options
    if options.expires is None and not message.debounces:
        return None
    if is_parked:  # noqa: SIM108  `_debounce` writes
        due_at = stores.now()  # a parked call has been due, so it is not debounced
    else:
        due_at = _debounce(stores, old, message)
    if options.expires is None:
        return None
    return options.deadline(due_at)


def _debounce(stores: CallStores, old: StoredCall, message: OutgoingMessage) -> float:
    """Postpone a waiting call if the message has `max_delay`. Returns when the call is due, at the earliest now."""
    queue = stores.queue(old.queue)
    rows = internals(queue).lock([old.id])
    now = stores.now()
    if not isinstance(queue, LocalQueueRepository) or not rows:
        return now
    due_at = rows[0].due_at
    if not due_at or due_at <= now:
        return now
    first_sent_at = (rows[0].enqueued_at or 0) / 1000
    delay = message.debounced(due_at - now, age=now - first_sent_at)
    if delay > due_at - now:
        internals(queue).delay_until(old.id, now + delay)
        stores.localkv.put(message.key, b"%d" % old.id, ttl=delay + KEY_LIFETIME)  # the key must outlast the new delay
    return now + delay
