"""The examples in the docstrings run, and the main entries of the API page document their arguments.

Each `python` block runs by itself in an empty directory, with the names that `application` returns. `await` is allowed
at the top level. `run` of a worker is replaced by `drain`, so it returns when no message is left.
"""

import ast
import asyncio
import builtins
import dis
import inspect
import logging
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import fields, is_dataclass
from pathlib import Path
from pkgutil import resolve_name
from types import CodeType, ModuleType
from typing import Any, Unpack, get_args, get_origin, get_overloads

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore.repository import Repository
from tests.docs.api_page import ENTRY, shown_members
from tests.support.manual import DOCS, ROOT, Block, blocks_of, text_of

pytestmark = pytest.mark.slow


EXAMPLES = [
    block for path in sorted((ROOT / "qstore").rglob("*.py")) for block in blocks_of(path) if block.language == "python"
]


@contextmanager
def application(database: Path) -> Iterator[dict[str, Any]]:
    """Yield the names that an example can use without defining them."""

    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)
        total: Mapped[int] = mapped_column(default=0)
        state: Mapped[str] = mapped_column(default="new")

    tasks = qstore.Tasks(Base, queues=["default", "emails"], ordered_queues=["accounts"])

    @tasks.task
    def charge(session: Session, order_id: int) -> None:
        if (order := session.get(Order, order_id)) is None:
            raise qstore.Reject(f"there is no order {order_id}")
        order.state = "paid"

    engine = create_engine(f"sqlite:///{database}")
    sessions = sessionmaker(engine)
    names = {"qstore": qstore, "steps": qstore.steps, "Session": Session, "Base": Base, "Order": Order}
    with sessions() as session:
        yield names | {"tasks": tasks, "charge": charge, "engine": engine, "sessions": sessions, "session": session}
        session.rollback()  # an example leaves the commit to its request
    engine.dispose()


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The orders 1 to 9. The calls 1 to 3 of the queue `default` have succeeded, 4 is dead, and 5 and 6 are queued."""
    path = tmp_path_factory.mktemp("docstrings") / "app.db"
    with application(path) as names:
        engine, session, charge = names["engine"], names["session"], names["charge"]
        names["Base"].metadata.create_all(engine)
        session.add_all(names["Order"](id=id, total=10 * id) for id in range(1, 10))
        charge.send_many(session, [{"order_id": id} for id in (1, 2, 3, 404)])
        session.commit()
        names["tasks"].worker(names["sessions"]).drain()
        charge.send_many(engine, [{"order_id": id} for id in (4, 5)])
    return path


def global_names(code: CodeType) -> set[str]:
    own = {each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"}
    return own.union(*(global_names(each) for each in code.co_consts if isinstance(each, CodeType)))


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda each: f"{each.page.relative_to(ROOT / 'qstore')}:{each.line}")
def test_the_example_runs(
    example: Block, database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "example", module := ModuleType("example"))  # annotations are looked up there
    for worker in (qstore.Worker, qstore.AsyncWorker):
        monkeypatch.setattr(worker, "run", worker.drain)
    source = "\n" * (example.line - 1) + example.code  # a traceback then shows the lines of the docstring
    code = compile(source, example.page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    with ExitStack() as stack:
        names = vars(module)
        stack.callback(close_all, names)  # last, because the session must first return its connection
        names |= stack.enter_context(application(shutil.copyfile(database, tmp_path / "app.db")))
        if "view" in example.code:
            names["view"] = stack.enter_context(qstore.open_view(names["engine"]))
        if inspect.iscoroutine(result := eval(code, names)):
            asyncio.run(result)
    assert global_names(code) - names.keys() - vars(builtins).keys() == set()  # also in functions that have not run
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING] == []


def close_all(names: dict[str, Any]) -> None:
    for value in names.values():
        if isinstance(value, Engine):
            value.dispose()
        elif isinstance(value, (Repository, qstore.View)):
            value.close()


def documented() -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the classes and functions of tasks, steps, workers and views, and the methods of these classes."""
    entries, methods = {}, {}
    for page in ("tasks", "calls", "steps", "workers", "views", "view-results"):
        text = text_of(DOCS / "api" / f"{page}.md").partition("\n## The activity store")[0]
        for path, options in ENTRY.findall(text):
            entry = resolve_name(path)
            members = {f"{path}.{name}": getattr(entry, name, None) for name in shown_members(entry, options)}
            if inspect.ismodule(entry):
                entries |= {name: each for name, each in members.items() if type(each).__module__ == "builtins"}
            else:
                entries[path] = entry
                methods |= {name: each for name, each in members.items() if inspect.isfunction(each)}
    return entries, methods


ENTRIES, METHODS = documented()


def names_in(section: str, entry: Any) -> set[str]:
    found = re.search(rf"(?m)^{section}:\n((?:(?: .*)?\n)*)", (inspect.getdoc(entry) or "") + "\n")
    return set(re.findall(r"(?m)^    \**(\w+)(?: \(.*?\))?:", found[1] if found else ""))


def parameters_of(function: Any) -> set[str]:
    """Return the parameters of a function and its overloads. The keys of `Unpack[…]` take the place of `**kwargs`."""
    names = set[str]()
    for each in get_overloads(function) or [function]:
        for name, parameter in inspect.signature(each).parameters.items():
            if get_origin(parameter.annotation) is Unpack:
                [options] = get_args(parameter.annotation)
                names |= options.__annotations__.keys()
            else:
                names.add(name)
    return names - {"self"}


def is_record(entry: Any) -> bool:
    """Whether a class only holds values. A `Limit` is a dataclass too, but programs create it."""
    has_fields = is_dataclass(entry) or hasattr(entry, "_fields") or hasattr(entry, "__total__")
    return has_fields and entry is not qstore.Limit


CREATED_BY_QSTORE = (
    *(qstore.Task, qstore.Sender, qstore.steps.NoSignal),
    *(qstore.View, qstore.DeadLetters, qstore.Activity, qstore.Browse),
)
"""Programs do not call these classes, so the parameters of their constructors are not documented."""


def test_each_class_and_function_has_an_example() -> None:
    assert {"qstore.Tasks", "qstore.steps.run", "qstore.Worker", "qstore.open_view"} <= ENTRIES.keys()
    docstrings = {path: inspect.getdoc(each) or "" for path, each in ENTRIES.items() if not is_record(each)}
    assert [path for path, text in docstrings.items() if "Example:\n    ```python\n" not in text] == []


def test_args_name_exactly_the_parameters() -> None:
    differences = {}
    for path, entry in (ENTRIES | METHODS).items():
        if is_record(entry) or entry in CREATED_BY_QSTORE:
            continue
        function = entry.__init__ if inspect.isclass(entry) else entry
        expected = parameters_of(function) if inspect.isfunction(function) else set()
        if difference := expected ^ names_in("Args", entry):
            differences[path] = difference
    assert differences == {}


def test_records_describe_each_attribute() -> None:
    missing = {}
    for path, record in ENTRIES.items():
        if is_record(record):
            names = {each.name for each in fields(record)} if is_dataclass(record) else set(record.__annotations__)
            own = re.findall(r'(?m)^    (\w+): .*\n    """', inspect.getsource(record))
            if left := {name for name in names - {*own} - names_in("Attributes", record) if not name.startswith("_")}:
                missing[path] = left
    assert missing == {}
