"""The checks of `tasks.on`."""

import pytest
from sqlalchemy import ForeignKey
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

import qstore
from tests.support.application import Note, no_statements
from tests.tasks.changes.shop import Base, Order, OrderLine, line, order

pytestmark = [pytest.mark.slow, no_statements]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"created": False}, "none of them"),
        ({"created": False, "changed": []}, "none of them"),
        ({"deleted": "yes"}, "bool"),
        ({"changed": "unknown"}, "columns of Order"),
        ({"changed": 3}, "columns of Order"),
        ({"changed": Order.lines}, "columns of Order"),
        ({"changed": Note.id}, "columns of Order"),
        ({"changed": "doubled"}, "columns of Order"),
        ({"changed": "edited"}, "automatically"),
        ({"changed": "cents"}, "automatically"),
        ({"where": True}, "SQL condition"),
        ({"where": OrderLine.number > 1}, r"has\(\) or any\(\)"),
        ({"options": {"unknown": 1}}, "unknown"),
        ({"options": {"delay": "soon"}}, "delay"),
        ({"options": 3}, "dict"),
    ],
)
def test_an_invalid_argument_is_refused(app, arguments, error):
    with pytest.raises(qstore.InvalidInput, match=error):
        app.tasks.on(Order, **{"created": True, **arguments})(app.tasks.task(order))


def test_the_model_and_the_task_must_fit(app):
    task = app.tasks.task(line)
    for model, given, error in [
        (Order, order, "below @tasks.on"),
        (Order, app.next_release().tasks.task(order), "of this Tasks"),
        (Order, task, "order_line_number"),
        (OrderLine(), task, "mapped class"),
        (Base, task, "mapped class"),
    ]:
        with pytest.raises(qstore.InvalidInput, match=error):
            app.tasks.on(model, created=True)(given)


def test_the_base_of_concrete_inheritance_is_refused(app):
    class Own(DeclarativeBase):
        pass

    class Animal(Own):
        __tablename__ = "animals"
        id: Mapped[int] = mapped_column(primary_key=True)

    class Cat(Animal):
        __tablename__, __mapper_args__ = "cats", {"concrete": True}
        id: Mapped[int] = mapped_column(primary_key=True)

    with pytest.raises(qstore.InvalidInput, match="concrete"):
        app.tasks.on(Animal, created=True)(app.recorder())


def test_related_models_can_be_defined_later(app):
    class Own(DeclarativeBase):
        pass

    class Book(Own):
        __tablename__ = "books"
        value: Mapped[int] = mapped_column(primary_key=True)
        shelf_id = mapped_column(ForeignKey("shelves.id"))
        shelf = relationship("Shelf")

    app.tasks.on(Book, created=True, changed=Book.shelf_id, where=Book.value > 1)(app.recorder())

    class Shelf(Own):
        __tablename__ = "shelves"
        id: Mapped[int] = mapped_column(primary_key=True)

    Own.metadata.create_all(app.engine)
    with app.sessions.begin() as session:
        session.add(Book(value=2, shelf=Shelf()))
    app.drain()
    assert app.calls == [2]
