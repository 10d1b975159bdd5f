"""Calls the webhooks of customers, and counts each call."""

from .background import actor, enqueue, sessions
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
