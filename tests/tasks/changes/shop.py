"""Models to watch, and a session on their tables."""

from inspect import Signature, signature

from sqlalchemy import JSON, Computed, ForeignKey, event, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, column_property, mapped_column, relationship

from tests.support.application import SHORT_TEXT
from tests.tasks.running import in_session


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "watched_orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str] = mapped_column(SHORT_TEXT)
    state: Mapped[str] = mapped_column(SHORT_TEXT, server_default="new")
    total: Mapped[int] = mapped_column(default=0)
    tags: Mapped[list[str]] = mapped_column(JSON, default=list)
    edited: Mapped[bool] = mapped_column(default=False, onupdate=True)
    cents: Mapped[int] = mapped_column(Computed("total * 100", persisted=True))
    doubled: Mapped[int] = column_property(total * 2)
    next_id: Mapped[int | None] = mapped_column(ForeignKey("watched_orders.id"))
    next: Mapped[Order | None] = relationship(foreign_keys=next_id, remote_side="Order.id", post_update=True)
    whole_id: Mapped[int | None] = mapped_column(ForeignKey("watched_orders.id"))
    parts: Mapped[list[Order]] = relationship(foreign_keys=whole_id, post_update=True)
    lines: Mapped[list[OrderLine]] = relationship(cascade="all, delete-orphan")

    __mapper_args__ = {"polymorphic_on": kind, "polymorphic_identity": "order"}  # noqa: RUF012  for SQLAlchemy


class Gift(Order):
    __tablename__ = "watched_gifts"

    id: Mapped[int] = mapped_column(ForeignKey(Order.id), primary_key=True)
    greeting: Mapped[str] = mapped_column(SHORT_TEXT, default="")

    __mapper_args__ = {"polymorphic_identity": "gift"}  # noqa: RUF012  for SQLAlchemy


class Sample(Order):
    """It has no table of its own."""

    __mapper_args__ = {"polymorphic_identity": "sample"}  # noqa: RUF012  for SQLAlchemy


class OrderLine(Base):
    __tablename__ = "watched_lines"

    order_id: Mapped[int] = mapped_column(ForeignKey(Order.id, ondelete="CASCADE"), primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)


class Page(Base):
    """SQLAlchemy reloads `edits` during each flush."""

    __tablename__ = "watched_pages"
    __table_args__ = ({"implicit_returning": False},)

    id: Mapped[int] = mapped_column(primary_key=True)
    edits: Mapped[int | None] = mapped_column(onupdate=func.abs(1))

    __mapper_args__ = {"eager_defaults": True}  # noqa: RUF012  for SQLAlchemy


def page(page_id: int) -> None: ...


def order(order_id: int) -> None: ...


def state(order_id: int, state: str) -> None: ...


def line(order_id: int, order_line_number: int) -> None: ...


class Shop:
    """In an async application, `session` is the session inside an AsyncSession."""

    def __init__(self, app, session, caplog):
        self.app, self.tasks, self.session, self._caplog = app, app.tasks, session, caplog

    def on(self, function=order, model=Order, name=None, **arguments):
        return self.tasks.on(model, **arguments)(self.app.task(name=name or function.__name__)(function))

    def commit(self, *objects):
        """Commit, and return the calls that are stored then."""
        self.session.add_all(objects)
        self.session.commit()
        return self.take()

    def take(self):
        """Remove the committed calls, and return the name and the arguments of each."""
        found = [(each.payload["kind"], *each.payload["data"].values()) for each in self.app.waiting()]
        if found:
            self.tasks.cancel_all(self.app.engine, queue="default")
        return found

    def stored(self, column=Order.id):
        with self.app.sessions() as session:
            return list(session.scalars(select(column).order_by(Order.id)))

    def statements(self):
        found = []
        event.listen(self.session.get_bind(), "before_cursor_execute", lambda *args: found.append(args[2]))
        return found

    def warnings(self):
        return [
            each.getMessage() for each in self._caplog.records if (each.name, each.levelname) == ("qstore", "WARNING")
        ]


def in_shop(test):
    """Run a test with a `Shop`, sync and async, on both databases."""

    def run(watched, caplog, **arguments):
        in_session(watched, lambda session: test(Shop(watched, session, caplog), **arguments))

    fixtures, own = (list(signature(each).parameters.values()) for each in (run, test))
    vars(run)["__signature__"] = Signature([*fixtures[:2], *own[1:]])
    return run
