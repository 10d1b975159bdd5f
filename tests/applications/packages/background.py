from contextlib import contextmanager

import qstore

from .models import Base, Request, SessionLocal

tasks = qstore.Tasks(Base, defaults={"context": True, "atomic": False})


def task(autoretry_for=(), max_retries=3, default_retry_delay=180):
    if not autoretry_for:
        return tasks.task(max_attempts=1)
    attempts, pause = max_retries + 1, default_retry_delay
    return tasks.task(retry_on=autoretry_for, max_attempts=attempts, retry_delay=pause)


def delay(request, function, *args, **kwargs):
    function.send_on_commit(request.db, *args, **kwargs)


@contextmanager
def make_request(message):
    request = Request(qstore.current_session())
    with request.tm:
        yield request


def create_worker():
    return tasks.worker(SessionLocal, around=make_request)
