"""`Tasks`, and what its decorator accepts."""

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine, inspect
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import InvalidInput
from tests.support.application import Application, Note, new_base, no_statements, notes_in

if TYPE_CHECKING:
    from decimal import Context

    from sqlalchemy import orm
    from sqlalchemy.orm import Session as CheckedSession
    from sqlalchemy.orm import Session as Database

pytestmark = pytest.mark.slow


class ShopSession(Session):
    pass


def nothing() -> None:
    pass


def test_the_only_queue_is_a_named_one_called_default(empty_engine: Engine) -> None:
    base, engine = new_base(), empty_engine
    mounted = qstore.mount(base)
    tasks = qstore.Tasks(base)
    base.metadata.create_all(engine)
    assert (tasks.stores.queues, tasks.stores.ordered_queues) == (("default",), ())
    assert tasks.task(nothing).send(engine).queue == "default"
    assert mounted.localqueue(engine).receive() == []
    assert len(tasks.stores.localqueue(engine, name="default").receive()) == 1


def test_the_first_queue_is_the_default_and_the_prefix_names_its_tables(empty_engine: Engine) -> None:
    base, engine = new_base(), empty_engine
    tasks = qstore.Tasks(base, queues=["mails", "default"], prefix="shop_")
    base.metadata.create_all(engine)
    assert tasks.task(nothing).send(engine).queue == "mails"
    assert "shop_mails_localqueue_messages" in inspect(engine).get_table_names()


def test_the_schema_is_passed_to_mount() -> None:
    base = new_base()
    qstore.Tasks(base, schema="background")
    assert {table.schema for table in base.metadata.tables.values()} == {"background"}


def test_a_second_tasks_needs_another_queue_or_prefix() -> None:
    base = new_base()
    qstore.Tasks(base, queues=["mails"])
    with pytest.raises(InvalidInput, match="mails"):
        qstore.Tasks(base, queues=["reports", "mails"])
    qstore.Tasks(base, queues=["reports"])
    qstore.Tasks(base, queues=["mails"], prefix="other_")
    qstore.Tasks(new_base(), queues=["mails"])


def test_a_task_is_still_an_ordinary_function(app: Application) -> None:
    @app.tasks.task
    def add(session: Session, text: str) -> int:
        """Add a note."""
        session.add(Note(text=text))
        return len(text)

    with app.sessions() as session:
        assert add(session, "now") == 3
        assert notes_in(session) == ["now"]
    assert add.__doc__ == "Add a note."
    assert app.waiting() == []


def test_a_task_is_named_after_its_function_and_the_name_is_unique(app: Application) -> None:
    app.tasks.task(nothing).send(app.engine)
    app.tasks.task(name="shop.other")(nothing).send(app.engine)
    assert [message.payload["kind"] for message in app.waiting()] == ["nothing", "shop.other"]
    with pytest.raises(InvalidInput, match="nothing"):
        app.tasks.task(queue="reports")(nothing)
    with pytest.raises(InvalidInput, match=r"shop\.other"):
        app.recorder(name="shop.other")


@no_statements
def test_wrong_options_are_refused_at_the_decorator(app: Application) -> None:
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"queue": "mails"}, "default.*reports.*orders"),
        ({"name": ""}, "name"),
        ({"name": 7}, "name"),
        ({"group": "value"}, "ordered"),
        ({"queue": "orders", "group": "customer"}, "customer"),
        ({"max_attempts": 0}, "max_attempts"),
        ({"max_attempts": "3"}, "max_attempts"),
        ({"retry_delay": -1}, "retry_delay"),
        ({"retry_delay": "soon"}, "retry_delay"),
        ({"retry_on": ValueError()}, "retry_on"),
        ({"retry_on": (ValueError, int)}, "retry_on"),
        ({"timeout": 0}, "timeout"),
        ({"cron": "every night"}, "cron"),
    ]
    for options, word in wrong:
        with pytest.raises(InvalidInput, match=word):
            app.recorder(**options)
    app.recorder()  # no refused task has taken the name


@no_statements
def test_the_session_is_no_group(app: Application) -> None:
    with pytest.raises(InvalidInput, match="session"):
        app.writer(queue="orders", group="session")


@no_statements
def test_variable_arguments_methods_and_generators_are_refused(app: Application) -> None:
    def positional(*numbers: int) -> None: ...
    def generator() -> Any:
        yield

    class Mailer:
        def deliver(self, number: int) -> None: ...

    functions: list[Any] = [positional, generator, Mailer.deliver, Mailer().deliver, "name"]
    for function in functions:
        with pytest.raises(InvalidInput):
            app.tasks.task(function)


@no_statements
def test_the_error_says_what_was_passed_in_place_of_a_function(app: Application) -> None:
    class Mailer:
        def __call__(self, number: int) -> None: ...

        @staticmethod
        def check(number: int) -> None: ...

    refused: list[tuple[Any, str]] = [
        (Mailer(), "a callable object of the type .*Mailer"),
        (Mailer().__call__, "the bound method .*Mailer.__call__"),
        (Mailer.check, "the method .*Mailer.check"),
        (Mailer, "the class .*Mailer"),
        ("name", "a value of the type str"),
    ]
    for function, found in refused:
        with pytest.raises(InvalidInput, match=f"expected a plain function, found {found}. Define a function"):
            app.tasks.task(function)


@no_statements
def test_a_lambda_in_a_comprehension_is_no_method(app: Application) -> None:
    functions = [*((lambda region=each: region) for each in "ab"), *[(lambda region=each: region) for each in "cd"]]
    made = [app.tasks.task(name=f"report {number}")(function) for number, function in enumerate(functions)]
    assert [task() for task in made] == list("abcd")


def test_annotations_are_resolved_at_first_use_and_that_of_the_result_never(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    def later(number: DefinedLater) -> Context | None:  # type: ignore[name-defined]  # noqa: F821  it is set below
        app.calls.append(number)
        return None

    task: Any = app.tasks.task(later)
    with pytest.raises(InvalidInput, match="DefinedLater"):
        task.send(app.engine, 1)
    monkeypatch.setitem(globals(), "DefinedLater", int)
    task.send(app.engine, 2)
    app.drain()
    assert app.calls == [2]


def test_each_way_to_ask_for_the_session(app: Application) -> None:
    def subclass(db: ShopSession, text: str) -> None:
        db.add(Note(text=text))

    def quoted(db: Session, text: str) -> None:
        db.add(Note(text=text))

    def only_for_the_checker(db: orm.Session, text: str) -> None:
        db.add(Note(text=text))

    def renamed_for_the_checker(db: CheckedSession, text: str) -> None:
        db.add(Note(text=text))

    def named_at_will(session: Database, text: str) -> None:
        session.add(Note(text=text))

    def by_name(session, text):
        session.add(Note(text=text))

    functions: list[Any] = [subclass, quoted, only_for_the_checker, renamed_for_the_checker, named_at_will, by_name]
    for function in functions:
        app.tasks.task(function).send(app.engine, function.__name__)
    app.tasks.worker(sessionmaker(app.engine, class_=ShopSession)).drain()
    assert app.notes() == [function.__name__ for function in functions]


def test_a_parameter_called_session_with_another_type_is_an_argument(app: Application) -> None:
    @app.task()
    def log_out(session: str) -> None:
        app.calls.append(session)

    log_out.send(app.engine, session="cookie")
    app.drain()
    assert app.calls == ["cookie"]


def test_a_decorated_function_keeps_its_signature(app: Application) -> None:
    def logged(function: Callable[..., None]) -> Callable[..., None]:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> None:
            app.calls.append("logged")
            function(*args, **kwargs)

        return call

    @app.task()
    @logged
    def write(session: ShopSession, text: str) -> None:
        session.add(Note(text=text))

    write.send(app.engine, "a")
    app.tasks.worker(sessionmaker(app.engine, class_=ShopSession)).drain()
    assert (app.calls, app.notes()) == (["logged"], ["a"])


@no_statements
def test_a_session_of_the_wrong_kind_is_refused(app: Application) -> None:
    async def awaited(session: Session) -> None: ...
    def blocking(session: AsyncSession) -> None: ...

    functions: list[Any] = [awaited, blocking]
    for function in functions:
        with pytest.raises(InvalidInput, match="AsyncSession"):
            app.tasks.task(function)


def test_a_module_that_is_loaded_again_gets_the_advice_to_restart() -> None:
    tasks = qstore.Tasks(new_base())
    code = "@tasks.task\ndef ship(): ..."
    exec(code, {"__name__": "shop", "tasks": tasks})
    with pytest.raises(InvalidInput, match="restart Python"):
        exec(code, {"__name__": "shop", "tasks": tasks})
    with pytest.raises(InvalidInput, match=r"as shop\.ship\. Pass another name="):
        exec(code, {"__name__": "warehouse", "tasks": tasks})
