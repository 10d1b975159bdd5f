"""The operations as an async task writes them. Those that are missing here go through `run_sync`."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from sqlalchemy import insert
from sqlalchemy.ext.asyncio import AsyncSession

from tests.sessions import operations
from tests.sessions.application import Row, sent
from tests.sessions.operations import STREAMED_ROWS, STREAMED_VALUES, Caught
from tests.sessions.steps import Operation, Step

_AWAITED: dict[Operation, Callable[[AsyncSession, Step], Awaitable[None]]] = {}


async def perform(operation: Operation, session: AsyncSession, step: Step) -> None:
    if operation in _AWAITED:
        await _AWAITED[operation](session, step)
    else:
        await session.run_sync(operation.perform, step)


def awaited(function):
    """Register a function for the operation with the same name."""
    _AWAITED[getattr(operations, function.__name__)] = function
    return function


@awaited
async def insert_row(session, step):
    await session.execute(insert(Row).values(step.key))


@awaited
async def send(session, step):
    await sent.send(session, **step.key)


@awaited
async def savepoint_writes(session, step):
    async with session.begin_nested():
        session.add(step.new_row())


@awaited
async def savepoint_undone(session, step):
    with suppress(Caught):
        async with session.begin_nested():
            await insert_row(session, step)
            raise Caught


@awaited
async def commit(session, step):
    await session.commit()
    step.run.note_commit()


@awaited
async def rollback(session, step):
    await session.rollback()


@awaited
async def begin_block(session, step):
    async with session.begin():
        session.add(step.new_row())
    step.run.note_commit()


@awaited
async def begin_block_fails(session, step):
    with suppress(Caught):
        async with session.begin():
            await insert_row(session, step)
            raise Caught


@awaited
async def commit_connection(session, step):
    connection = await session.connection()
    await connection.commit()


@awaited
async def close(session, step):
    await session.close()


@awaited
async def reset(session, step):
    await session.reset()


@awaited
async def remove(session, step):
    await step.run.registry.remove()


@awaited
async def with_block_reads(session, step):
    async with session:
        await perform(operations.read, session, step)


@awaited
async def with_block_commits(session, step):
    async with session:
        session.add(step.new_row())
        await commit(session, step)


@awaited
async def with_block_fails(session, step):
    with suppress(Caught):
        async with session:
            await insert_row(session, step)
            raise Caught


@awaited
async def stream(session, step):
    step.run.note_read([row.place async for row in await session.stream_scalars(STREAMED_ROWS)])


@awaited
async def leave_stream(session, step):
    async for row in await session.stream_scalars(STREAMED_ROWS):
        step.run.note_read(row.place)
        break


@awaited
async def write_in_stream(session, step):
    async for value in await session.stream_scalars(STREAMED_VALUES):
        step.run.note_read(value)
        await session.execute(insert(Row).values(**step.key, part=value))


@awaited
async def commit_in_stream(session, step):
    async for value in await session.stream_scalars(STREAMED_VALUES):
        step.run.note_read(value)
        await commit(session, step)


@awaited
async def write_and_commit_in_stream(session, step):
    async for value in await session.stream_scalars(STREAMED_VALUES):
        step.run.note_read(value)
        session.add(step.new_row(part=value))
        await commit(session, step)


@awaited
async def commit_after_undone_stream(session, step):
    with suppress(Caught):
        async with session.begin_nested():
            values = await session.stream_scalars(STREAMED_VALUES)
            step.run.note_read(await anext(values))
            raise Caught
    await commit(session, step)  # `values` still refers to the stream
