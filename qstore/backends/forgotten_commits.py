"""Warns if a session is closed without a commit, and so loses calls or entries.

A session that is closed drops its writes. A dropped write is "explained" if a rollback or an exception came before. A
warning names the others, because the application has probably forgotten to commit. The same goes for the calls that
`send` has written in the transaction.
"""

import logging
import sys
from functools import partial
from http import HTTPStatus
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends.binds import write_for
from qstore.backends.session_writes import (
    KEY,
    DeferredWrite,
    Send,
    SessionWriteLogs,
    innermost_transaction,
    write_logs_of,
)
from qstore.backends.writes import needs_commit
from qstore.backends.zope import current_transaction, transaction_manager
from qstore.common.callers import calling_line
from qstore.common.loggers import keep_enabled
from qstore.compat.sqlalchemy.sessions import before_async_close
from qstore.formats.naming import Naming

NOT_SENT = (
    "a session was closed without a commit, so send_on_commit has not sent its calls of %s. Commit the session to send"
    " them, or call rollback() to drop them without this warning"
)

SEND_LOST = (
    "a session was closed without a commit, so the call of %s that was sent in it at %s is lost. Commit after send, or"
    " call rollback() to drop the call without this warning. It is logged once for each task"
)

_warned_tasks: set[str] = set()

_log = logging.getLogger("qstore")


def expect_commit(session: Session, naming: Naming, task: str) -> None:
    """Warn later if the session, which has just written a call of this task, is closed without a commit."""
    if task in _warned_tasks or isinstance(session.bind, Connection):  # the connection's owner can still commit
        return
    writes = write_logs_of(session)
    send = Send(task, innermost_transaction(session), sys.exception())
    if writes.is_held or send in writes.unexplained[-1:]:
        return
    if not needs_commit(session.connection(bind_arguments={"clause": write_for(naming)})):
        return
    if not writes.unexplained:
        watch_closing(session)
    send.line = calling_line()
    writes.unexplained.append(send)


def expect_no_commit(session: Session) -> None:
    """Do not warn if the session drops the calls that it has got so far."""
    if KEY in session.info:
        session.info[KEY].unexplained.clear()


def explain_by_rollback(session: Session) -> None:
    """Do not warn of the writes that were added in the transaction or savepoint that is rolled back, or inside it."""
    if (writes := session.info.get(KEY)) is not None:
        ended = innermost_transaction(session)
        while writes.unexplained and _is_within(writes.unexplained[-1].added_in, ended):
            writes.unexplained.pop()


def _is_within(inner: SessionTransaction | None, outer: SessionTransaction | None) -> bool:
    while inner is not None and inner is not outer:
        inner = inner.parent
    return inner is not None


def watch_closing(session: Session) -> None:
    """Detect what no event shows: zope's abort, a failed view of Flask, an exception before `AsyncSession.close`."""
    manager = transaction_manager(session)
    if manager is not None and (managed := current_transaction(manager)) is not None:
        managed.addBeforeAbortHook(expect_no_commit, [session])  # zope's `abort` closes the session without a rollback
    flask = sys.modules.get("flask")  # it has handled the exception of a view by the time it closes the session
    if flask is not None and flask.has_request_context():
        flask.after_this_request(partial(_explain_by_response, session))
    before_async_close(session, _explain_before_close)


def _explain_before_close(session: Session) -> None:
    if (writes := session.info.get(KEY)) is not None:
        _explain_by_exception(writes)


def _explain_by_response(session: Session, response: Any) -> Any:
    if response.status_code >= HTTPStatus.BAD_REQUEST:
        expect_no_commit(session)
    return response


def _explain_by_exception(writes: SessionWriteLogs) -> None:
    """While an exception is handled, warn only of the writes that the code which handles it has added."""
    if (error := sys.exception()) is not None:
        writes.unexplained = [write for write in writes.unexplained if write.handled is error]


def warn_of_dropped(writes: SessionWriteLogs) -> None:
    """Log the unexplained writes of a transaction that has ended without a commit."""
    _explain_by_exception(writes)
    deferred = [write for write in writes.unexplained if isinstance(write, DeferredWrite) and write.written_in is None]
    for warning in dict.fromkeys(write.warning for write in deferred):
        names = dict.fromkeys(str(write.value) for write in deferred if write.warning == warning)
        keep_enabled(_log)
        line = next((write.line for write in deferred if write.warning == warning), None)
        _log.warning(warning, ", ".join(names) + (f". The first was sent at {line}" if line else ""))
    for send in writes.unexplained:
        if isinstance(send, Send) and send.task not in _warned_tasks:
            _warned_tasks.add(send.task)
            keep_enabled(_log)
            _log.warning(SEND_LOST, send.task, send.line)
