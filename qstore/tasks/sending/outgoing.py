"""Takes checked calls through the middleware, and writes their messages now or at the commit."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from qstore.backends import commit_writes, forgotten_commits
from qstore.backends.binds import CallerTransaction
from qstore.calls.stored import Fields
from qstore.tasks.binds import sync_session
from qstore.tasks.middleware import Sending
from qstore.tasks.queues import TaskQueues
from qstore.tasks.sending import deduplication
from qstore.tasks.sending.message import OutgoingMessage, SendOptions, check_headers
from qstore.tasks.sending.open_dependencies import note_transaction
from qstore.tasks.sending.writing import write
from qstore.tasks.sent import Sent
from qstore.worker.runtime import entered


@dataclass(frozen=True, slots=True)
class Outgoing:
    """Checked calls of one task. `calls`: the group and the message of each."""

    tasks: TaskQueues
    name: str
    options: SendOptions
    calls: list[tuple[str, Fields]]

    def send(self, transaction: CallerTransaction) -> Sent:
        """Send the only call, in a sync session or connection."""
        return self.send_all(transaction)[0]

    def send_all(self, transaction: CallerTransaction) -> list[Sent]:
        """Send the calls, in a sync session or connection."""
        if not isinstance(transaction, Connection):
            commit_writes.refuse_after_commit(sync_session(transaction))
        if not self.tasks.middleware:
            return self.write(transaction, self.options.headers)
        with self.in_middleware() as sending:
            sent = self.write(transaction, sending.headers)
            sending.sent.extend(sent)
        return sent

    def send_on_commit(self, session: Session) -> None:
        """Let the next commit of a session send the calls."""
        self.prepare(lambda message: commit_writes.add(session, write, message))

    def prepare(self, keep: Callable[[OutgoingMessage], object]) -> None:
        """Run the middleware, and pass each checked message to a function that keeps it for a later write."""
        with self.in_middleware() as sending:
            for message in self._messages(sending.headers):
                message.check()
                message.fields = deepcopy(message.fields)  # the caller can change its objects before the commit
                keep(message)

    def write(self, transaction: CallerTransaction, headers: Mapping[str, Any]) -> list[Sent]:
        """Send the calls with these headers, without the middleware."""
        sent = write(transaction, self._messages(headers))
        note_transaction(sent, transaction)
        if isinstance(transaction, Connection):
            return sent
        has_written = self.options.replace or any(call.is_new for call in sent)
        if has_written:
            forgotten_commits.expect_commit(sync_session(transaction), self.tasks.stores.naming, self.name)
        return sent

    @contextmanager
    def in_middleware(self, *, is_delayed: bool = False) -> Iterator[Sending]:
        """Enter the `around_send` of each middleware."""
        options = self.options
        is_delayed = is_delayed or bool(options.delay or options.at)
        sending = Sending(self.name, options.queue, is_delayed, deepcopy(dict(options.headers)))
        with ExitStack() as stack:
            for middleware in self.tasks.middleware:
                stack.enter_context(entered("around_send", middleware.around_send(sending), is_async=False))
            check_headers(sending.headers)
            yield sending

    def _messages(self, headers: Mapping[str, Any]) -> list[OutgoingMessage]:
        """Return a message for each call, with these headers and with its deduplication key."""
        options = self.options
        key = ""
        if options.unique is not None:
            scope = self.tasks.all_queues[0]  # not the queue of the task, which a deployment can change within a period
            key = deduplication.key_of(scope, self.name, options.unique, has_period=options.unique_for is not None)
        messages = [OutgoingMessage(self.tasks, options, group, fields.copy(), key) for group, fields in self.calls]
        for message in messages:
            if headers:
                message.fields["headers"] = dict(headers)
            if options.unique_for is not None:
                message.fields["unique_for"] = options.unique_for
            elif key:
                message.fields["unique"] = key
        return messages
