"""`as_uuid()` beside each way to store a UUID."""

from uuid import UUID

import pytest
import sqlalchemy as sa
from sqlalchemy import select
from sqlalchemy.dialects import postgresql
from sqlalchemy.exc import StatementError
from sqlalchemy.orm import Session

import qstore
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow


class Guid(sa.TypeDecorator):
    """Works like the recipe `GUID` in SQLAlchemy's manual."""

    impl = sa.CHAR
    cache_ok = True

    def load_dialect_impl(self, dialect):
        return dialect.type_descriptor(postgresql.UUID() if dialect.name == "postgresql" else sa.CHAR(32))

    def process_bind_param(self, value, dialect):
        return value if dialect.name == "postgresql" else value.hex


metadata = sa.MetaData()
stores = qstore.mount(metadata, stores="localqueue")
users = sa.Table(
    "users",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("uuid", sa.Uuid),
    sa.Column("guid", Guid),
    sa.Column("text", sa.String(36)),
    sa.Column("bytes", sa.LargeBinary(16)),
)
Message = stores.QueueMessage
field = Message.payload["user"]
ADA, BOB = UUID("0190a5c2-7b1e-7c3d-9f4a-5b6c7d8e9fab"), UUID("ffffffff-0000-4000-8000-00000000000e")
OTHER_VALUES = [None, 5, "ada", "", str(ADA)[:-1], f"{ADA}0", f"{ADA}\n", str(ADA).replace("a", "g"), [str(ADA)]]


@pytest.fixture
def session(engine):
    metadata.create_all(engine)
    with Session(engine) as session:
        stores.localqueue(session).send_many({"user": value} for value in (str(ADA), ADA.hex.upper(), *OTHER_VALUES))
        for number, key in enumerate((ADA, BOB), 1):
            session.execute(users.insert().values(id=number, uuid=key, guid=key, text=str(key), bytes=key.bytes))
        yield session


def found(session, condition):
    return session.scalars(select(Message.id).where(condition).order_by(Message.id)).all()


def comparisons(converted, column):
    """Return queries for the users that have a message."""
    fields = select(converted.label("user")).subquery()
    ids = select(users.c.id).distinct()
    return [
        ids.join(Message, converted == column),
        ids.join(Message, column == converted),
        ids.join(fields, column == fields.c.user),
        ids.where(column.in_(select(converted))),
        ids.where(sa.tuple_(users.c.id, column).in_(select(Message.id, converted))),
        ids.except_(ids.where(column.not_in(select(converted).where(converted.is_not(None))))),
        select(Message.id).where(converted.in_(select(column)), Message.id == 1),
    ]


def test_a_uuid_is_selected_and_found_with_or_without_hyphens(session):
    user = field.as_uuid()
    assert session.scalars(select(user).order_by(Message.id)).all() == [ADA, ADA] + [None] * len(OTHER_VALUES)
    assert found(session, user == ADA) == [1, 2]
    assert found(session, user.in_([str(ADA), str(BOB)])) == [1, 2]
    assert found(session, user == sa.literal(ADA)) == [1, 2]
    assert found(session, sa.func.coalesce(user, BOB) != BOB) == [1, 2]
    with pytest.raises(StatementError, match="expected a UUID"):
        found(session, user == "ada")


@pytest.mark.parametrize("column", [users.c.uuid, users.c.guid], ids=["Uuid", "GUID"])
def test_a_uuid_joins_with_a_key(session, column):
    for query in comparisons(field.as_uuid(), column):
        assert session.scalars(query).all() == [1]


@pytest.mark.parametrize("column", [users.c.text, users.c.bytes], ids=["text", "bytes"])
def test_a_uuid_is_refused_beside_another_form(session, column):
    for query in comparisons(field.as_uuid(), column):
        with pytest.raises(qstore.InvalidInput, match="as_string"):
            session.scalars(query)


def test_a_text_joins_with_a_key_that_has_hyphens(session):
    for query in comparisons(field.as_string(), users.c.text):
        assert session.scalars(query).all() == [1]


@pytest.mark.parametrize("engine", ["sqlite", POSTGRESQL], indirect=True)
@pytest.mark.parametrize("column", [users.c.uuid, users.c.guid], ids=["Uuid", "GUID"])
def test_a_text_is_refused_beside_a_uuid(session, column):
    with_value = select(Message.id).where(field.as_string() == ADA)
    for query in (*comparisons(field.as_string(), column), with_value):
        with pytest.raises(qstore.InvalidInput, match="as_uuid"):
            session.scalars(query)
    for condition in (lambda: field == column, lambda: column == field, lambda: column.in_(select(field))):
        with pytest.raises(qstore.InvalidInput, match="as_uuid"):
            session.scalars(select(users.c.id).join(Message, condition()))
