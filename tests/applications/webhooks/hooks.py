"""Calls the webhooks of customers, and counts each call."""

from sqlalchemy import select

from .background import Retry, actor, enqueue, sessions
from .models import Hook, session_in_use


async def post(url: str) -> int:
    """Stands for an HTTP client."""
    return 200


async def create_hook(url: str) -> Hook:
    session = session_in_use.get()
    session.add(hook := Hook(url=url))
    await session.flush()
    enqueue("hook.deliver", hook.id)
    return hook


@actor(actor_name="hook.deliver", max_retries=2, min_backoff=0)
async def deliver(hook_id: int) -> None:
    async with sessions() as session:
        url = (await session.get_one(Hook, hook_id)).url
    status = await post(url)
    async with sessions() as session:
        (await session.get_one(Hook, hook_id)).calls += 1
        if status == 200:
            enqueue("hook.archive", hook_id=hook_id)
    if status != 200:
        raise ConnectionError(status)


@actor(actor_name="hook.archive")
async def archive(hook_id: int) -> None:
    async with sessions() as session:
        (await session.get_one(Hook, hook_id)).state = "archived"


@actor(actor_name="hook.deliver_all")
async def deliver_all() -> None:
    """Enqueues outside a session."""
    async with sessions() as session:
        ids = (await session.scalars(select(Hook.id))).all()
    for hook_id in ids:
        enqueue("hook.deliver", hook_id)


@actor(actor_name="hook.deliver_when_up")
async def deliver_when_up(hook_id: int) -> None:
    """Asks for a retry, and opens no session."""
    if await post("status") != 200:
        raise Retry(delay=0)
    enqueue("hook.deliver", hook_id)


@actor(actor_name="hook.deliver_once")
async def deliver_once(hook_id: int) -> None:
    """Closes its session before the slow request."""
    async with sessions() as session:
        hook = await session.get_one(Hook, hook_id)
        hook.calls += 1
        await session.commit()
        await session.close()
        if await post(hook.url) == 200:
            enqueue("hook.archive", hook_id)
