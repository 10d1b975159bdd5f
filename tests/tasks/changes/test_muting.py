"""Changes that send no calls: `tasks.muted`, and rows that are gone at the commit."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import delete, insert, select
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session

import qstore
from tests.support.application import Note, new_base
from tests.tasks.changes.shop import Base, Order, in_shop, order

pytestmark = pytest.mark.slow


@in_shop
def test_a_row_that_the_commit_cannot_read_warns(shop):
    shop.on(created=True)
    shop.session.add_all([Order(id=1), Order(id=2)])
    shop.session.execute(delete(Order).where(Order.id == 1))
    assert shop.commit() == [("order", 2)]
    [warning] = shop.warnings()
    assert "cannot read" in warning


@in_shop
def test_muted_covers_exactly_its_block(shop):
    session, task = shop.session, shop.on(created=True)
    scoped = scoped_session(shop.app.sessions)
    scoped.registry.set(session)
    session.add(Order(id=1))
    with shop.tasks.muted(session):
        with suppress(KeyError), shop.tasks.muted(scoped):
            raise KeyError
        session.execute(insert(Order), [{"id": 2}])
        task.send(session, 0)
        session.add(Order(id=3))
    assert shop.commit(Order(id=4)) == [("order", 0), ("order", 1), ("order", 4)]
    assert shop.warnings() == []


@in_shop
def test_muted_outlasts_commits_and_covers_only_its_session(shop):
    shop.on(created=True)
    with shop.tasks.muted(shop.session):
        assert shop.commit(Order(id=1)) == []
        with shop.app.sessions.begin() as other:
            other.add(Order(id=2))
        assert shop.commit(Order(id=3)) == [("order", 2)]
    with pytest.raises(qstore.InvalidType, match="a Session or an AsyncSession"):
        shop.tasks.muted(shop.app.engine)


@in_shop
def test_earlier_changes_follow_their_rows_through_muted(shop):
    shop.commit(moved := Order(id=1), gone := Order(id=2), other := Order(id=3))
    shop.on(created=True, changed="state", deleted=True)
    moved.state = gone.state = "paid"
    with shop.tasks.muted(shop.session):
        shop.session.delete(gone)
        moved.id, other.state = 5, "paid"
        shop.session.add(Order(id=4))
    assert shop.commit() == [("order", 5)]
    assert shop.warnings() == []


@pytest.mark.parametrize("rolls_back", [False, True])
@in_shop
def test_changes_stay_muted_after_an_exception(shop, rolls_back):
    def change():
        shop.session.delete(rows[0])
        rows[1].state = rows[2].state = "paid"
        shop.session.add(rows[3])

    rows = [Order(id=key) for key in range(1, 5)]
    shop.commit(*rows[:3])
    shop.on(created=True, changed=True, deleted=True)
    with suppress(KeyError), shop.tasks.muted(shop.session):
        change()
        statements = shop.statements()
        raise KeyError
    assert statements == []
    if rolls_back:
        shop.session.rollback()
        change()
    rows[2].state = "shipped"
    assert [key for _, key in shop.commit(Order(id=5))] == ([1, 2, 3, 4, 5] if rolls_back else [3, 5])
    assert shop.stored(Order.state) == ["paid", "shipped", "new", "new"]
    rows[3].state = "paid"
    assert shop.commit() == [("order", 4)]


@in_shop
def test_a_relationship_stays_muted_after_an_exception(shop):
    shop.commit(muted := Order(id=1), other := Order(id=2))
    shop.on(changed="next_id")
    with suppress(KeyError), shop.tasks.muted(shop.session):
        muted.next = other
        raise KeyError
    other.next = muted
    assert shop.commit() == [("order", 2)]
    assert shop.stored(Order.next_id) == [2, 1]


def test_muted_takes_async_sessions(app):
    def note(text: str) -> None: ...

    async def work():
        async with app.async_engine() as engine:
            sessions = async_sessionmaker(engine)
            kinds: dict[str, Any] = {"a": sessions(), "b": async_scoped_session(sessions, asyncio.current_task)}
            for name, session in kinds.items():
                session.add(Note(text=name))
                async with app.tasks.muted(session):
                    session.add(Note(text=f"muted {name}"))
                await session.commit()

    app.tasks.on(Note, created=True)(app.tasks.task(note))
    asyncio.run(work())
    assert [each.payload["data"]["text"] for each in app.waiting()] == ["a", "b"]


def test_without_the_queues_only_a_muted_session_commits(empty_engine):
    tasks = qstore.Tasks(new_base())
    tasks.on(Order, created=True)(tasks.task(order))
    Base.metadata.create_all(empty_engine)
    with Session(empty_engine) as session:
        with tasks.muted(session):
            session.add(Order(id=1))
        session.commit()
        session.add(Order(id=2))
        with pytest.raises(qstore.QstoreError):
            session.commit()
        session.rollback()
        assert session.scalars(select(Order.id)).all() == [1]
