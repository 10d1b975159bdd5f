from contextlib import asynccontextmanager

import qstore

from .models import Base, SessionLocal, session_in_use

tasks = qstore.Tasks(Base, defaults={"atomic": False})
Retry = qstore.Retry


def actor(actor_name, max_retries=20, min_backoff=15_000):
    delay = min_backoff and qstore.backoff(min_backoff / 1000, most=7 * 86_400)
    retries = {"max_attempts": max_retries + 1} if max_retries else {"retry_on": ()}
    return tasks.task(name=actor_name, retry_delay=delay, **retries)


def enqueue(name, *args, **kwargs):
    session = session_in_use.get(None) or qstore.current_session()
    tasks[name].send_on_commit(session, *args, **kwargs)


@asynccontextmanager
async def sessions():
    get_session = qstore.current_session if qstore.current_message() else SessionLocal
    async with get_session() as session:
        token = session_in_use.set(session)
        try:
            yield session
            await session.commit()
        finally:
            session_in_use.reset(token)
