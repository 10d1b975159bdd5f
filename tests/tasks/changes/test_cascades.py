"""A session refuses a deletion whose `ON DELETE` would reach a watched row."""

from collections import Counter

import pytest
from sqlalchemy import ForeignKey, bindparam, delete, event, func, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

import qstore
from tests.support.application import Note
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.running import in_session

pytestmark = pytest.mark.slow


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "cascading_users"

    id: Mapped[int] = mapped_column(primary_key=True)


class Album(Base):
    __tablename__ = "cascading_albums"

    id: Mapped[int] = mapped_column(primary_key=True)
    user_id: Mapped[int] = mapped_column(ForeignKey(User.id, ondelete="CASCADE"))
    photos: Mapped[list[Photo]] = relationship(cascade="all, delete-orphan")


class Photo(Base):
    __tablename__ = "cascading_photos"

    id: Mapped[int] = mapped_column(primary_key=True)
    album_id: Mapped[int] = mapped_column(ForeignKey(Album.id, ondelete="CASCADE"))
    editor_id: Mapped[int | None] = mapped_column(ForeignKey(User.id, ondelete="SET NULL"))
    original_id: Mapped[int | None] = mapped_column(ForeignKey("cascading_photos.id", ondelete="CASCADE"))

    __mapper_args__ = {"confirm_deleted_rows": False}  # noqa: RUF012  for SQLAlchemy


OWNER, EDITOR, WITHOUT_PHOTOS = 1, 2, 3
ORIGINAL, COPY = 1, 2

DELETIONS = {
    "object": lambda session, user: session.delete(session.get(User, user)) or session.flush(),
    "statement": lambda session, user: session.execute(delete(User).where(User.id == user)),
    "list": lambda session, user: session.execute(delete(User).where(User.id.in_([0, user]))),
    "many": lambda session, user: session.connection().execute(
        delete(User).where(User.id == bindparam("key")), [{"key": 0}, {"key": user}]
    ),
}


def removed(photo_id: int) -> None: ...


@pytest.fixture
def gallery(each_app):
    Base.metadata.create_all(each_app.engine, checkfirst=False)
    with each_app.sessions.begin() as session:
        session.add_all(User(id=id) for id in (OWNER, EDITOR, WITHOUT_PHOTOS))
        session.flush()
        session.add_all([Album(id=1, user_id=OWNER), Album(id=2, user_id=WITHOUT_PHOTOS)])
        session.flush()
        session.add(Photo(id=ORIGINAL, album_id=1, editor_id=EDITOR))
        session.flush()
        session.add(Photo(id=COPY, album_id=1, original_id=ORIGINAL))
    yield each_app
    Base.metadata.drop_all(each_app.engine, checkfirst=False)


def watching(app, action, **arguments):
    """Watch the photos, and run a function in a session whose database enforces foreign keys."""

    def run(session):
        if app.engine.name == "sqlite":
            session.connection().exec_driver_sql("PRAGMA foreign_keys = ON")
        action(session)
        session.commit()

    app.tasks.on(Photo, **arguments)(app.task()(removed))
    in_session(app, run)


def count(app, model):
    with app.sessions() as session:
        return session.scalar(select(func.count()).select_from(model))


@mysql_in_ci("each_app")
@pytest.mark.parametrize("way", DELETIONS)
def test_only_a_deletion_that_reaches_a_watched_row_is_refused(gallery, way):
    def delete_both(session):
        DELETIONS[way](session, WITHOUT_PHOTOS)
        session.commit()
        with pytest.raises(qstore.InvalidInput, match=r"ON DELETE CASCADE of cascading_photos\.album_id"):
            DELETIONS[way](session, OWNER)
        session.rollback()

    watching(gallery, delete_both, deleted=True)

    assert count(gallery, Album) == 1
    assert count(gallery, Photo) == 2


def test_a_relationship_deletes_the_rows_first_and_sends_their_calls(gallery):
    watching(gallery, lambda session: session.delete(session.get(Album, 1)), deleted=True)

    assert sorted(message.payload["data"]["photo_id"] for message in gallery.waiting()) == [ORIGINAL, COPY]


def test_rows_whose_objects_the_same_flush_deletes_do_not_count(gallery):
    def delete_all(session):
        for row in [*session.scalars(select(Photo)), session.get(User, OWNER)]:
            session.delete(row)

    watching(gallery, delete_all, deleted=True)

    assert len(gallery.waiting()) == 2


def test_the_check_reads_the_deleted_rows_a_fixed_number_of_times(gallery):
    with gallery.sessions.begin() as session:
        session.add_all(Photo(id=id, album_id=1) for id in range(100, 400))
    statements = []

    def delete_all(session):
        for photo in session.scalars(select(Photo)).all():
            session.delete(photo)
        event.listen(session.connection(), "before_cursor_execute", lambda *sent: statements.append(str(sent[2:4])))
        session.flush()

    watching(gallery, delete_all, deleted=True)

    reads = Counter(statement for statement in statements if "SELECT" in statement)
    assert max(reads.values()) <= 3  # however many batches of conditions there are


def test_the_error_of_a_missing_table_names_muted(gallery):
    Base.metadata.tables["cascading_photos"].drop(gallery.engine)
    try:
        with pytest.raises(DBAPIError, match=r"tasks\.muted"):
            watching(gallery, lambda session: DELETIONS["statement"](session, OWNER), deleted=True)
    finally:
        Base.metadata.create_all(gallery.engine)


def test_a_key_to_a_table_that_is_not_imported_breaks_no_other_write(each_app):
    class Partial(DeclarativeBase):
        pass

    class Post(Partial):
        __tablename__ = "posts"
        id: Mapped[int] = mapped_column(primary_key=True)
        author_id: Mapped[int] = mapped_column(ForeignKey("authors.id", ondelete="CASCADE"))

    def post_removed(post_id: int) -> None: ...

    each_app.tasks.on(Post, deleted=True)(each_app.task()(post_removed))
    with each_app.sessions.begin() as session:
        session.add(Note(text="written"))

    assert each_app.notes() == ["written"]


def test_a_key_to_the_same_table_counts(gallery):
    with pytest.raises(qstore.InvalidInput, match="original_id"):
        watching(gallery, lambda session: session.delete(session.get(Photo, ORIGINAL)), deleted=True)


def test_set_null_is_refused_for_a_watched_column(gallery):
    with pytest.raises(qstore.InvalidInput, match="ON DELETE SET NULL"):
        watching(gallery, lambda session: DELETIONS["object"](session, EDITOR), changed=Photo.editor_id)


def test_set_null_passes_a_watch_of_deletions(gallery):
    watching(gallery, lambda session: DELETIONS["object"](session, EDITOR), deleted=True)

    assert count(gallery, User) == 2


def test_rows_outside_the_condition_of_a_watch_do_not_count(gallery):
    watching(gallery, lambda session: DELETIONS["object"](session, OWNER), deleted=True, where=Photo.id > COPY)

    assert count(gallery, Photo) == 0


def test_a_muted_session_deletes(gallery):
    def delete_muted(session):
        with gallery.tasks.muted(session):
            DELETIONS["object"](session, OWNER)

    watching(gallery, delete_muted, deleted=True)

    assert count(gallery, Photo) == 0


@pytest.mark.parametrize("each_app", ["sqlite"], indirect=True)
def test_nothing_is_refused_where_sqlite_enforces_no_foreign_key(gallery):
    gallery.tasks.on(Photo, deleted=True)(gallery.task()(removed))
    with gallery.sessions.begin() as session:
        DELETIONS["object"](session, OWNER)

    assert count(gallery, User) == 2
