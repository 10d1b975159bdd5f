from contextlib import contextmanager

import transaction  # type: ignore[import-untyped, import-not-found, unused-ignore]  # it has no marker `py.typed`

import qstore

from .models import Base, Request, SessionLocal

tasks = qstore.Tasks(Base, defaults={"context": True, "atomic": False})
Retry = qstore.Retry


def task(autoretry_for=(), max_retries=3, default_retry_delay=180):
    attempts, pause = max_retries + 1, default_retry_delay
    return tasks.task(retry_on=autoretry_for, max_attempts=attempts, retry_delay=pause)


def delay(request, function, *args, **kwargs):
    try:
        function.send_on_commit(request.db, *args, **kwargs)
    except transaction.interfaces.NoTransaction:
        with request.tm:
            function.send_on_commit(request.db, *args, **kwargs)


@contextmanager
def make_request(message):
    request = Request(qstore.current_session())
    with request.tm:
        yield request


def create_worker():
    return tasks.worker(SessionLocal, around=make_request)
