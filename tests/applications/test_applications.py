"""Each application runs its test suite and its migrations, on SQLite and on PostgreSQL."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import MetaData, create_engine, inspect

from qstore import Naming, migrate, mount
from tests.applications.project import APPLICATIONS, Database, Project
from tests.support.marks import POSTGRESQL, exhaustive

pytestmark = pytest.mark.slow


NAMING = Naming("qstore_")
DIALECTS = ["sqlite", "postgresql"]


@pytest.fixture(params=APPLICATIONS, ids=lambda application: application.name)
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    return Project(request.param, tmp_path / "project")


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Callable[[str], Database]]:
    """Return a function that creates an empty database."""
    created: list[Database] = []

    def create(dialect: str) -> Database:
        created.append(Database(dialect, tmp_path / f"{len(created)}.sqlite"))
        return created[-1]

    yield create
    for each in created:
        each.drop()


def operations(revision: Path) -> list[str]:
    """Return the lines of a revision's operations, without the checks that the revisions of earlier releases lack."""
    lines = re.findall(r"^ +op\.\w+\(.*", revision.read_text().replace("'", '"'), re.MULTILINE)
    return [line for line in lines if "check_only=True" not in line]


def stores(database: Database) -> set[str]:
    """Return the stores and the named queues in a database. They must be complete."""
    engine = create_engine(database.url)
    try:
        tables = inspect(engine).get_table_names()
        found = {name.split("_")[1] for name in tables if re.match("qstore_(transport|localkv|localqueue)_", name)}
        assert migrate.check(engine, naming=NAMING, stores=found) == ()
        named = {each[1]: each[2] for name in tables if (each := re.fullmatch(r"qstore_(\w+)_(\w+)_messages", name))}
        for name, store in named.items():
            assert migrate.check(engine, naming=NAMING.for_queue(name), stores=[store]) == ()
        return found | set(named)
    finally:
        engine.dispose()


@pytest.mark.parametrize("dialect", ["sqlite", exhaustive(POSTGRESQL)])
def test_the_same_tests_pass_with_and_without_qstore(
    project: Project, dialect: str, database: Callable[[str], Database]
) -> None:
    before = project.passed(database(dialect), mounted=False)
    after = project.passed(database(dialect), mounted=True)
    assert len(before) == 4
    assert {test for test in after if "test_worker" not in test} == before
    assert len(after) == 7


@pytest.mark.postgresql
@pytest.mark.parametrize("dialect", [exhaustive("sqlite"), POSTGRESQL])
def test_both_ways_of_migrating_go_up_and_down_on_both_databases(
    project: Project, dialect: str, database: Callable[[str], Database]
) -> None:
    first, second = database(dialect), database(DIALECTS[dialect == "sqlite"])
    application = project.application
    everything = {*application.stores, "default", *application.ordered_queues}
    mounted = mount(
        MetaData(),
        stores=[*application.stores, "activity"],
        queues=["default"],
        ordered_queues=application.ordered_queues,
    )
    committed = project.revision("0002")
    expected = operations(committed)
    committed.unlink()  # the application as it was before it used qstore
    project.migrate("upgrade 0001", first)

    engine = create_engine(first.url)
    migrate.upgrade(engine, naming=mounted.naming)
    project.migrate("check", first)
    assert stores(first) == everything
    migrate.downgrade(engine, naming=mounted.naming)
    engine.dispose()
    assert stores(first) == set()

    project.migrate(f"{project.application.generate} -m qstore --rev-id 0002", first)
    assert sorted(operations(project.revision("0002"))) == sorted(expected)  # the stores do not depend on each other
    project.migrate("upgrade head", second)
    project.migrate("check", second)
    assert stores(second) == everything
    project.migrate("downgrade 0001", second)
    assert stores(second) == set()

    first.run_script(project.script("upgrade 0001:0002", first))
    project.migrate("check", first)
    assert stores(first) == everything
    first.run_script(project.script("downgrade 0002:0001", first))
    assert stores(first) == set()
