"""A session refuses the statements for which `tasks.on` would miss a call."""

import pytest
from sqlalchemy import (
    Column,
    ForeignKey,
    Integer,
    MetaData,
    Table,
    create_engine,
    delete,
    event,
    insert,
    select,
    text,
    update,
)
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, mapped_column, relationship

import qstore
from tests.support.application import Note
from tests.support.marks import POSTGRESQL
from tests.tasks.changes.shop import Gift, Order, Sample, in_shop
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

ORDERS = Order.metadata.tables["watched_orders"]


def upsert(session, **values):
    name = session.get_bind().name
    if name == "mysql":
        return session.execute(mysql.insert(Order).values(id=1, kind="order").on_duplicate_key_update(**values))
    statement = (sqlite if name == "sqlite" else postgresql).insert(Order).values(id=1, kind="order")
    return session.execute(statement.on_conflict_do_update(index_elements=["id"], set_=values))


def save_changed_object(session):
    row = session.get(Order, 1)
    session.expunge(row)
    row.state = "paid"
    session.bulk_save_objects([row])


WRITES = {
    "insert": (lambda session: session.execute(insert(Order).values(id=2, kind="order")), {"created"}),
    "many": (lambda session: session.execute(insert(Order), [{"id": 2}, {"id": 3}]), {"created"}),
    "subclass": (lambda session: session.execute(insert(Gift), [{"id": 2}]), {"created"}),
    "update": (lambda session: session.execute(update(Order).values(state="paid")), {"changed"}),
    "expression": (lambda session: session.execute(update(Order).values({Order.state: Order.kind})), {"changed"}),
    "ordered": (lambda session: session.execute(update(Order).ordered_values((Order.state, Order.kind))), {"changed"}),
    "alias": (lambda session: session.execute(update(aliased(Order)).values(state="paid")), {"changed"}),
    "by key": (lambda session: session.execute(update(Order), [{"id": 1, "state": "paid"}]), {"changed"}),
    "table": (lambda session: session.execute(update(ORDERS).where(Order.id == 1), {"state": "paid"}), {"changed"}),
    "query": (lambda session: session.query(Order).update({"state": "paid"}), {"changed"}),
    "other column": (lambda session: session.execute(update(Order).where(Order.state == "new").values(total=1)), set()),
    "other table": (lambda session: session.execute(delete(Note)), set()),
    "delete": (lambda session: session.execute(delete(Order)), {"deleted"}),
    "upsert": (lambda session: upsert(session, state="paid"), {"created", "changed"}),
    "upsert of another column": (lambda session: upsert(session, total=1), {"created"}),
    "bulk_save": (lambda session: session.bulk_save_objects([Order(id=2)]), {"created"}),
    "bulk_save of a change": (save_changed_object, {"changed"}),
    "bulk_insert": (lambda session: session.bulk_insert_mappings(Order, [{"id": 2, "kind": "order"}]), {"created"}),
    "bulk_update": (lambda session: session.bulk_update_mappings(Order, [{"id": 1, "state": "a"}]), {"changed"}),
    "bulk_update of another": (lambda session: session.bulk_update_mappings(Order, [{"id": 1, "total": 1}]), set()),
    "text": (lambda session: session.execute(text("UPDATE watched_orders SET state = 'a'")), set()),
}


def by_id(id: int) -> None: ...


def is_refused(session, write):
    try:
        write(session)
    except qstore.InvalidInput:
        return True
    finally:
        session.rollback()
    return False


@mysql_in_ci("each_app")
@pytest.mark.parametrize(("name", "value"), [("created", True), ("changed", "state"), ("deleted", True)])
@in_shop
def test_a_write_is_refused_only_if_it_concerns_a_watch_and_is_not_muted(shop, name, value):
    shop.commit(Order(id=1))
    shop.on(**{name: value})
    refused = [kind for kind, (write, _) in WRITES.items() if is_refused(shop.session, write)]
    assert refused == [kind for kind, (_, events) in WRITES.items() if name in events]
    with shop.tasks.muted(shop.session):
        assert [kind for kind, (write, _) in WRITES.items() if is_refused(shop.session, write)] == []
    assert shop.warnings() == []


@in_shop
def test_a_refusal_names_the_remedies_and_keeps_the_transaction(shop):
    shop.on(changed=True)
    shop.session.add(Order(id=1))
    with pytest.raises(qstore.InvalidInput, match=r"no call of order .* set their attributes.*tasks\.muted"):
        shop.session.execute(update(Order).values(total=5))
    shop.commit()
    assert shop.stored(Order.total) == [0]


@in_shop
def test_the_rows_of_other_classes_in_a_watched_table_pass(shop):
    session = shop.session
    shop.on(by_id, Gift, name="gift", created=True)
    assert is_refused(session, lambda _: session.execute(insert(Gift), [{"id": 1}]))
    assert is_refused(session, lambda _: session.bulk_save_objects([Gift(id=1)]))
    assert not is_refused(session, lambda _: session.execute(insert(Sample), [{"id": 1}]))
    shop.on(by_id, Sample, name="sample", created=True, changed="state")
    assert is_refused(session, lambda _: session.bulk_save_objects([Sample(id=1)]))
    assert is_refused(session, lambda _: session.execute(update(Order).values(state="paid")))
    assert not is_refused(session, lambda _: session.execute(insert(Order), [{"id": 1}]))
    assert not is_refused(session, lambda _: session.bulk_save_objects([Order(id=1)]))
    assert shop.commit(Order(id=1)) == []


@in_shop
def test_a_write_with_returning_or_in_a_with_clause_is_refused(shop):
    if shop.app.engine.name == "mysql":
        pytest.skip("MySQL has no RETURNING")
    shop.on(changed="state")
    paying = update(Order).values(state="paid")
    for query in (select(Order).from_statement(paying.returning(Order)), select(paying.returning(Order.id).cte())):
        with pytest.raises(qstore.InvalidInput, match="UPDATE of watched_orders"):
            shop.session.execute(query)


@in_shop
def test_a_table_of_the_same_name_in_another_database_passes(shop):
    shop.on(created=True)
    namesake = Table("watched_orders", MetaData(), Column("id", Integer))
    archive = create_engine("sqlite://")
    namesake.create(archive)
    with Session(archive) as session:
        session.execute(insert(namesake).values(id=1))
        assert session.scalars(select(namesake)).all() == [1]
    archive.dispose()


@in_shop
def test_a_statement_outside_a_session_passes(shop):
    shop.on(created=True)
    with shop.app.engine.begin() as connection:
        with Session(connection) as session:
            session.scalars(select(Order)).all()
        connection.execute(insert(Order).values(id=1, kind="order"))
    assert shop.stored() == [1]


@in_shop
def test_a_failed_or_empty_flush_hides_no_later_statement(shop):
    session = shop.session
    shop.on(changed="state")
    session.execute(insert(Order), [{"id": 1}])
    with pytest.raises(IntegrityError), session.begin_nested():
        session.add(Order(id=1))
    session.add(dropped := Order(id=2))
    event.listen(session, "before_flush", lambda *_: session.expunge(dropped), once=True)
    session.flush()
    assert is_refused(session, WRITES["bulk_update"][0])


@in_shop
def test_a_listener_of_a_flush_must_mute_its_statement(shop):
    def pay(session, _):
        session.execute(update(ORDERS).values(state="paid"))

    def pay_muted(session, context):
        with shop.tasks.muted(session):
            pay(session, context)

    shop.on(created=True, changed="state")
    event.listen(shop.session, "after_flush", pay, once=True)
    with pytest.raises(qstore.InvalidInput, match="UPDATE"):
        shop.commit(Order(id=1))
    shop.session.rollback()
    event.listen(shop.session, "after_flush", pay_muted, once=True)
    assert shop.commit(Order(id=1)) == [("order", 1)]
    assert shop.stored(Order.state) == ["paid"]


@in_shop
def test_a_relationship_with_post_update_sends_its_call(shop):
    shop.commit(row := Order(id=1))
    shop.on(changed="next_id")
    row.next = row
    assert shop.commit() == [("order", 1)]
    shop.session.delete(row)
    assert shop.commit() == []


@in_shop
def test_post_update_sends_its_call_although_an_earlier_listener_expires_the_object(shop):
    def expire(session, _context):
        session.expire(row)

    shop.commit(row := Order(id=1))
    event.listen(Session, "after_flush", expire)
    try:
        shop.on(changed="next_id")
        row.next = row
        assert shop.commit() == [("order", 1)]
    finally:
        event.remove(Session, "after_flush", expire)


@pytest.mark.parametrize("changed", ["whole_id", True])
@in_shop
def test_a_list_with_post_update_and_no_backref_sends_the_calls_of_its_members(shop, changed):
    shop.commit(whole := Order(id=1), part := Gift(id=2), muted_part := Order(id=3))
    shop.on(changed=changed)
    whole.parts = [part, Order(id=4)]
    assert shop.commit() == [("order", 2)]
    with shop.tasks.muted(shop.session):
        whole.parts.append(muted_part)
    assert shop.commit() == []
    assert shop.stored(Order.whole_id) == [None, 1, 1, 1]
    shop.session.delete(whole)
    assert sorted(shop.commit()) == [("order", 2), ("order", 3), ("order", 4)]
    assert shop.stored(Order.whole_id) == [None, None, None]


def test_an_atomic_task_is_refused_also_after_its_commit(watched):
    @watched.tasks.on(Order, deleted=True)
    @watched.task()
    def forget(order_id: int) -> None: ...

    @watched.task(atomic=True, max_attempts=1)
    def purge(session: Session) -> None:
        session.add(Order(id=1))
        session.commit()
        watched.calls.append(is_refused(session, WRITES["delete"][0]))

    purge.send(watched.engine)
    watched.drain()
    assert watched.calls == [True]


def test_a_subclass_that_is_defined_after_the_watch_is_watched_too(empty_engine):
    class Base(DeclarativeBase):
        pass

    class Parcel(Base):
        __tablename__ = "parcels"
        id: Mapped[int] = mapped_column(primary_key=True)

    tasks = qstore.Tasks(Base)
    tasks.on(Parcel, changed=True)(tasks.task(by_id))

    class Letter(Parcel):
        __tablename__ = "letters"
        id: Mapped[int] = mapped_column(ForeignKey(Parcel.id), primary_key=True)
        pages: Mapped[int]

    Base.metadata.create_all(empty_engine)
    with Session(empty_engine) as session:
        session.add(letter := Letter(id=1, pages=1))
        session.commit()
        assert is_refused(session, lambda _: session.execute(update(Letter).values(pages=2)))
        letter.pages = Letter.pages + 1
        assert [call.arguments for call in tasks.sent(session)] == [{"id": 1}]


def test_a_flush_of_another_model_with_the_same_table_passes(empty_engine):
    class Base(DeclarativeBase):
        pass

    class Account(Base):
        __tablename__ = "accounts"
        id: Mapped[int] = mapped_column(primary_key=True)
        credit: Mapped[int] = mapped_column(default=0)

    class Login(Base):
        __table__ = Account.__table__

    tasks = qstore.Tasks(Base)
    tasks.on(Login, created=True, changed=True, deleted=True)(tasks.task(by_id))
    Base.metadata.create_all(empty_engine)
    with Session(empty_engine) as session:
        session.add_all([account := Account(id=1), Login(id=2)])
        session.commit()
        account.credit = 5
        session.commit()
        session.delete(account)
        session.commit()
        assert [call.arguments for call in tasks.sent(session)] == [{"id": 2}]
        assert is_refused(session, lambda _: session.execute(insert(Account), [{"id": 3}]))


def test_the_refusal_of_a_many_to_many_relationship_names_it(empty_engine):
    class Base(DeclarativeBase):
        pass

    class Team(Base):
        __tablename__ = "teams"
        id: Mapped[int] = mapped_column(primary_key=True)

    class Player(Base):
        __tablename__ = "players"
        id: Mapped[int] = mapped_column(primary_key=True)
        teams: Mapped[list[Team]] = relationship(secondary="memberships")

    class Membership(Base):
        __tablename__ = "memberships"
        id: Mapped[int] = mapped_column(primary_key=True)
        team_id: Mapped[int] = mapped_column(ForeignKey(Team.id))
        player_id: Mapped[int] = mapped_column(ForeignKey(Player.id))

    tasks = qstore.Tasks(Base)
    tasks.on(Membership, created=True)(tasks.task(by_id))
    Base.metadata.create_all(empty_engine)
    with Session(empty_engine) as session:
        session.add(Player(id=1, teams=[Team(id=1)]))
        with pytest.raises(qstore.InvalidInput, match=r"Give Player\.teams viewonly=True, and .* of Membership"):
            session.commit()


@pytest.mark.parametrize("each_app", ["sqlite"], indirect=True)
@in_shop
def test_an_insert_or_replace_counts_as_an_update(shop):
    shop.on(changed="state")
    statement = insert(Order).prefix_with("OR REPLACE").values(id=1, kind="order")
    assert is_refused(shop.session, lambda session: session.execute(statement))


@pytest.mark.parametrize("each_app", [POSTGRESQL], indirect=True)
def test_an_update_of_one_key_of_a_watched_document_is_refused(each_app):
    class Own(DeclarativeBase):
        pass

    class Account(Own):
        __tablename__ = "accounts"
        id: Mapped[int] = mapped_column(primary_key=True)
        settings: Mapped[dict] = mapped_column(postgresql.JSONB)

    each_app.tasks.on(Account, changed="settings")(each_app.task()(by_id))

    with each_app.sessions() as session, pytest.raises(qstore.InvalidInput, match="would send no call"):
        session.execute(update(Account).values({Account.settings["newsletter"]: False}))
