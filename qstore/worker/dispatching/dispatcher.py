"""Gives a set of threads or tasks their messages: those of one queue, or of the queues with one `total_concurrency`.

One free thread at a time claims for all free threads. With one queue, the claim itself waits for a message. With
several, one statement first finds the queues that have messages, and the watcher of the database reports a new one.

A *batch* is the list of messages that one thread handles in a row. A *poison message* is one whose leases keep
expiring. It runs alone: see `isolation.py`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from qstore.queues.watching import seconds_until_messages
from qstore.worker.dispatching.claiming import IDLE_WAIT, Batch, limit_prefetch
from qstore.worker.dispatching.draining import Drain, Load
from qstore.worker.dispatching.queue_state import QueueState
from qstore.worker.runtime import Runtime

PAUSED_INTERVAL = 0.2
"""Seconds between two checks whether a queue may claim again, or the worker has stopped."""


class Dispatcher:
    """Gives each free thread a batch from the queue with the highest priority that has messages."""

    def __init__(self, queues: Sequence[QueueState], concurrency: int, runtime: Runtime, drain: Drain) -> None:
        self.concurrency = concurrency
        self.on_error = queues[0].on_error
        self._queues = queues
        self._only_queue = queues[0] if len(queues) == 1 else None
        """The queue, if there is only one."""
        self._runtime = runtime
        self._drain = drain
        drain.dispatchers.append(self)
        self._lock = runtime.new_lock()
        """Held by the one free thread that takes a batch or claims. The other free threads wait for it."""
        self._wakeup = runtime.new_wakeup()
        self._assigned: deque[tuple[QueueState, Batch]] = deque()
        """Claimed messages. A free thread is waiting for each entry."""
        self._found_empty: set[QueueState] = set()
        """The queues that were watched, and in which no claim has found a message since."""

    @property
    def is_stopped(self) -> bool:
        """Whether the worker claims no more messages."""
        return self._queues[0].consumer.is_stopped

    def handle_next(self) -> Batch:
        """Wait for messages, handle them, and return them. Empty when the worker stops or has drained its queues."""
        assigned = self._next()
        if assigned is None:
            return []
        queue, batch = assigned
        try:
            if batch[0] is queue.isolation.poison:
                queue.isolation.handle_alone(batch[0])
            else:
                queue.processor.handle(batch)
        finally:
            queue.claiming.batches.remove(batch)
            if self._only_queue is None or queue.isolation.expects_poison:  # otherwise, no thread waits for this one
                self._wakeup.set()
        return batch

    def _next(self) -> tuple[QueueState, Batch] | None:
        """Take the next batch for the calling thread. If none is assigned, claim for all free threads.

        Returns None when the worker stops or has drained its queues. With a single queue, `serial_writes` first holds
        the thread back if the handlers would only compete for SQLite's write lock.
        """
        with self._lock:
            if self._only_queue is not None:
                self._only_queue.processor.serial_writes.wait()
            while not self._assigned:
                poison = self._take_poison()
                if poison is not None:
                    return poison
                if self.is_stopped or self._drain.has_ended:
                    return None
                if self._expects_messages():
                    self._claim()
                elif self._drain.is_on:
                    self._drain.advance(self, self._claim)
                else:
                    self._wakeup.wait(PAUSED_INTERVAL)
            queue, batch = self._assigned.popleft()
            if self._only_queue is not None:
                queue.processor.serial_writes.begin(batch)
        limit_prefetch(batch)
        return queue, batch

    def _expects_messages(self) -> bool:
        """Whether to claim now. During a drain of a single queue, `Drain.advance` makes all claims."""
        if self._only_queue is not None:
            return not self._drain.is_on and self._only_queue.claiming.can_claim
        return any(queue.claiming.can_claim for queue in self._queues)

    def _take_poison(self) -> tuple[QueueState, Batch] | None:
        """Take a poison message that can now run alone, as a batch of one."""
        for queue in self._queues:
            poison = queue.isolation.take_poison()
            if poison is not None:
                batch = [poison]
                queue.claiming.batches.append(batch)
                return queue, batch
        return None

    def _count_free(self) -> int:
        """Return the number of threads that have no batch."""
        return self.concurrency - sum(len(queue.claiming.batches) for queue in self._queues)

    def _claim(self, in_each_queue: bool = False) -> bool:
        """Claim for the free threads. Returns whether there was a message.

        `in_each_queue`: also try the queues that count as empty.
        """
        if self._only_queue is not None:
            if not self._only_queue.claiming.can_claim:
                return False
            return self._claim_in(self._only_queue, self._count_free, waits=not self._drain.is_on)
        if in_each_queue:
            for queue in self._queues:
                queue.claiming.make_due()
        return self._claim_by_priority()

    def _claim_by_priority(self) -> bool:
        """Claim in the first queue that has messages. Queues of equal priority take turns, and divide the threads."""
        free = self._count_free()  # first: the poll must see the calls that the handlers of these threads have sent
        self._poll([queue for queue in self._queues if not queue.claiming.is_backing_off])
        due = [queue for queue in self._queues if queue.claiming.can_claim]
        due.sort(key=lambda queue: (-queue.settings.priority, queue.claiming.served_at))
        for position, queue in enumerate(due):
            if self.is_stopped:
                return False
            same_priority = [other for other in due[position:] if other.settings.priority == queue.settings.priority]
            share = max(1, free // len(same_priority))
            has_found = self._claim_share(queue, min(share, queue.claiming.spare_threads))
            if has_found:
                return True
        return False

    def _claim_in(self, queue: QueueState, count_free: Callable[[], int], *, waits: bool) -> bool:
        """Claim in one queue, and assign the batches to the free threads. Returns whether there was a message.

        `count_free` returns the number of threads to claim for. `waits`: wait for a message if the queue is empty.
        """
        try:
            batches = queue.claiming.claim(count_free, waits=waits)
        except Exception as error:  # noqa: BLE001  `fail` reports it
            queue.fail(error)
            return False
        queue.claiming.batches += batches
        self._assigned.extend((queue, batch) for batch in batches)
        return bool(batches) or queue.isolation.poison is not None

    def _claim_share(self, queue: QueueState, threads: int) -> bool:
        """Claim in one of several queues. If the queue is empty, let the watcher report its next message."""
        queue.claiming.assume_empty()  # before the claim, so that a wake-up during it counts
        has_found = self._claim_in(queue, lambda: threads, waits=False)
        if has_found:
            queue.claiming.make_due()
            self._found_empty.discard(queue)
        elif not (self._drain.is_on or queue.claiming.is_backing_off):
            self._watch(queue)
        if queue.claiming.has_claimed:  # from now on, the errors of these queues do not stop the worker
            for other in self._queues:
                other.claiming.note_other_queue_claimed()
        return has_found

    def _watch(self, queue: QueueState) -> None:
        """Let the database's watcher wake this dispatcher when an empty queue may have a message again."""
        try:  # the watch lasts beyond `due_at`, when the next claim replaces it
            queue.consumer.watch(2 * IDLE_WAIT, partial(self._wake, queue), backs_off=queue in self._found_empty)
        except Exception as error:  # noqa: BLE001  `fail` reports it
            queue.fail(error)
        self._found_empty.add(queue)

    def _wake(self, queue: QueueState) -> None:
        """Note that a queue may have a message, and end the wait of the claiming thread."""
        queue.claiming.make_due()
        self._wakeup.set()

    def _poll(self, queues: Sequence[QueueState]) -> None:
        """Find out which queues have messages. The watcher would be too late for a call that was sent just now.

        One statement asks for all queues. If it fails, each queue is polled alone, so that only the faulty queue backs
        off.
        """
        if not queues or self.is_stopped:
            return
        repositories = [queue.consumer.dedicated_queue.repository for queue in queues]
        try:
            delays = self._runtime.call(seconds_until_messages, repositories)
        except Exception as error:  # noqa: BLE001  `fail` reports it
            if len(queues) == 1:
                queues[0].fail(error)
                return
            delays = None
        if delays is None:
            for queue in queues:  # find the queue that fails, such as one without its table
                self._poll([queue])
            return
        for queue, due_in in zip(queues, delays, strict=True):
            if due_in <= 0:
                queue.claiming.make_due()

    @property
    def failed_at(self) -> float:
        """For a drain: when a claim has last failed."""
        return max(queue.claiming.failed_at for queue in self._queues)

    def load(self) -> Load:
        """For a drain: return how busy the dispatcher is."""
        return Load(
            messages=sum(queue.processor.count_unfinished for queue in self._queues),
            blocked_queues=sum(not queue.claiming.is_open for queue in self._queues),
        )

    def wake_parked(self) -> bool:
        """For a drain: wake the parked calls that need not wait any longer. Returns whether there can be some."""
        has_woken = False
        for queue in self._queues:
            engine = queue.consumer.dedicated_queue.engine
            has_woken |= self._runtime.call_with_engine(queue.settings.handler.wake_for_drain, engine)
        return has_woken

    @property
    def progress_at(self) -> float:
        """For the health check: the time since which the claims or some ack have made no progress.

        This is the oldest of: the database's latest answer, the end of each handler whose outcome is not stored yet,
        and the first error of each queue whose claims fail. An answer for any queue counts for all, because a queue of
        low priority can go without claims for long.
        """
        times = [max(queue.answered_at for queue in self._queues)]
        times += [delivery.decided_at for queue in self._queues for delivery in queue.consumer.unlocked]
        if self._only_queue is None:
            times += [queue.claiming.failing_since for queue in self._queues]
        return min(times)

    def is_stuck(self, threads: int) -> bool:
        """Whether all threads or tasks that are left are in abandoned handlers."""
        return sum(len(queue.consumer.abandoned) for queue in self._queues) >= threads

    def hanging(self, threads: int, seconds: float) -> str | None:
        """Return an error message if hanging handlers block all further work, or else None.

        A handler hangs if it still runs `seconds` after its timeout. Such handlers block the work if they occupy all
        `threads` of the dispatcher, or all threads that one queue may use.
        """
        texts = {queue: queue.overrun(seconds) for queue in self._queues if queue.consumer.abandoned}
        overruns = {queue: text for queue, text in texts.items() if text is not None}
        if not overruns:
            return None
        all_abandoned_hang = len(overruns) == len(texts)
        if all_abandoned_hang and self.is_stuck(threads):
            return ", and ".join(overruns.values())
        for queue, text in overruns.items():
            if queue.is_stuck:
                return text
        return None
