"""An application's code in the style of Python 3.15: deferred annotations, `lazy` imports and `frozendict`."""

import importlib.util
import sys
from collections.abc import Mapping

import pytest

import qstore

pytestmark = pytest.mark.slow

HEAD = """
from typing import TYPE_CHECKING, Annotated, Literal, Optional
from pydantic import AfterValidator, Field

if TYPE_CHECKING:
    from decimal import Decimal
    from sqlalchemy.orm import Session

type Db = Session
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "as text"])
def module_with(request, app, tmp_path, monkeypatch):
    """Return a function that imports a module with this code, in which `task` and `calls` are the application's."""

    def load(code):
        path = tmp_path / "jobs.py"
        path.write_text(request.param + HEAD + code)
        spec = importlib.util.spec_from_file_location("jobs", path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "jobs", module)
        vars(module).update(task=app.tasks.task, calls=app.calls)
        spec.loader.exec_module(module)
        return module

    return load


def test_an_annotation_can_name_what_is_defined_below_its_task(app, module_with):
    jobs = module_with("""
@task(keep_result=60)
def resize(width: Annotated[int, Field(le=WIDEST), AfterValidator(check)]) -> Annotated[int, Field(le=WIDEST)]:
    return width

WIDEST = 4000

def check(width):
    return width
""")
    with pytest.raises(qstore.InvalidType, match="width"):
        jobs.resize.send(app.engine, 4001)
    call = jobs.resize.send(app.engine, 800)
    app.drain()
    assert jobs.resize.result(app.engine, call) == 800


@pytest.mark.parametrize(
    "annotation", ["Session", "Session | None", "Optional[Session]", "Annotated[Session, 1]", "Db"]
)
def test_a_session_whose_class_is_only_for_type_checkers_is_no_argument(app, module_with, annotation):
    jobs = module_with(f"""
@task
def confirm(db: {annotation}, order_id: int):
    calls.append((type(db).__name__, order_id))
""")
    jobs.confirm.send(app.engine, 17)
    app.drain()
    assert app.calls == [("Session", 17)]


CHARGE = """
@task
def charge(amount: Decimal):
    calls.append(amount)
"""


def test_the_error_for_a_type_under_type_checking_names_lazy_imports(app, module_with):
    with pytest.raises(qstore.InvalidInput, match="lazy from"):
        module_with(CHARGE).charge.send(app.engine, 1)


def test_the_type_of_an_argument_can_be_imported_lazily(app, module_with):
    from decimal import Decimal

    module_with(f"lazy from decimal import Decimal\n{CHARGE}").charge.send(app.engine, Decimal("1.10"))
    app.drain()
    assert app.calls == [Decimal("1.10")]


def test_each_store_takes_a_frozendict(app):
    counts = frozendict(lamps=2)
    queue = app.queue("reports")
    typed = app.tasks.localkv(app.engine).typed(list[Mapping[str, int]])

    queue.send(frozendict(counts=counts))
    typed.put("nested", [counts])
    app.tasks.localkv(app.engine).typed(Mapping[str, int]).put("counts", counts)

    assert queue.peek()[0].payload == {"counts": {"lamps": 2}}
    assert typed.get("nested") == [{"lamps": 2}]
    assert app.tasks.localkv(app.engine).get("counts") == b'{"lamps":2}'
