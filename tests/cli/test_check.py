"""`qstore check`."""

from secrets import token_hex

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from tests.support import command
from tests.support.databases import async_url
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow

only_sqlite = pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)

SHOP = """
import qstore
from sqlalchemy import MetaData, create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default", "mails"])
sessions = sessionmaker(create_engine({url!r}))
{code}
def worker(): return tasks.worker(sessions, queues=["default"], lifespan=lambda: 1 / 0)
async def async_worker(): return tasks.worker(async_sessionmaker(create_async_engine({async_url!r})))
"""

UNCHANGED = "@tasks.task\ndef remind(order_id: int): ..."


@pytest.fixture
def remind(empty_engine):
    """A task of the running release, with one call."""
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    metadata.create_all(empty_engine)

    @tasks.task(atomic=False)
    def remind(session: Session, order_id: int) -> None:
        steps.run("load", int)
        raise qstore.Reject

    remind.send(empty_engine, 17)
    return remind


@pytest.fixture
def release(empty_engine, tmp_path):
    """A function that writes the code of the next release."""

    def write(code, url=empty_engine.url):
        urls = {"url": url, "async_url": async_url(url)}
        texts = {name: url.render_as_string(hide_password=False) for name, url in urls.items()}
        (tmp_path / "shop.py").write_text(SHOP.format(code=code, **texts))

    return write


@pytest.mark.parametrize("target", ["shop:worker", "shop:async_worker"])
def test_a_finding_has_its_remedy_and_the_exit_code_1(remind, release, tmp_path, target):
    release("@tasks.task\ndef remind(order_id: str): ...")
    [result] = command.lines("check", target, cwd=tmp_path, code=1)
    assert result["calls"] == 1
    assert result["ok"] is False
    [finding] = result["findings"]
    assert "old names and types" in finding.pop("remedy")
    assert finding == {
        "task": "remind",
        "queue": "default",
        "kind": "call",
        "problem": "order_id: Input should be a valid string",
        "count": 1,
        "examples": ["default:1"],
    }


@only_sqlite
def test_a_dead_call_is_only_a_hint_and_its_steps_are_not_checked(remind, release, empty_engine, tmp_path):
    remind.tasks.worker(sessionmaker(empty_engine)).drain()
    release("")
    done = command.qstore("check", "shop:worker", cwd=tmp_path)
    assert done.returncode == 0
    assert "hint: 1 dead call of remind in the queue default" in done.stdout
    assert "former_names=" in done.stdout
    assert "not checked: the stored steps of 1 call" in done.stdout
    assert "not checked: the queues of other workers (mails)" in done.stdout


@only_sqlite
@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("@tasks.task(queue='mails')\nasync def remind(order_id: int): ...", "is async"),
        ("@tasks.task(queue='mails', context=True)\ndef remind(request, order_id: int): ...", "context=True"),
    ],
)
def test_a_call_that_needs_another_kind_of_worker_is_found(remind, release, tmp_path, code, problem):
    release(code)
    [result] = command.lines("check", "shop:worker", cwd=tmp_path, code=1)
    [finding] = result["findings"]
    assert problem in finding["problem"]
    assert "that this worker can run" in finding["remedy"]


@only_sqlite
def test_each_tasks_object_of_a_combined_worker_is_checked(remind, release, tmp_path):
    release(f"""{UNCHANGED}
reports = qstore.Tasks(metadata, queues=["reports"])
@reports.task
def report(month: "Month"): ...
def both(): return qstore.Worker.combine([tasks.worker(sessions), reports.worker(sessions)])
""")
    first, second = command.lines("check", "shop:both", cwd=tmp_path, code=1)
    assert first["ok"]
    assert "cannot be resolved" in second["unsendable"][0]


@only_sqlite
def test_a_terminal_shows_the_progress_and_no_stored_control_character(remind, release, empty_engine, tmp_path):
    remind.schedule(empty_engine, "\x1b[2J", every=60, arguments={"order_id": 1})
    release("")
    done = command.qstore("check", "shop:worker", cwd=tmp_path, FORCE_COLOR="1", TERM="xterm")
    assert "read 1 call" in done.stderr
    assert r"examples: \x1b[2J" in done.stdout


@only_sqlite
def test_a_worker_without_tasks_and_a_database_without_tables_are_refused(release, tmp_path):
    release("plain = qstore.Worker(tasks.stores.localqueue(sessions, name='default'), lambda message: None)")
    assert "found one without tasks" in command.refused("check", "shop:plain", cwd=tmp_path)
    assert "right database" in command.refused("check", "shop:worker", cwd=tmp_path)


@pytest.mark.parametrize("empty_engine", [POSTGRESQL], indirect=True)
def test_a_role_that_can_only_read_is_enough_and_its_password_is_hidden(remind, release, empty_engine, tmp_path):
    remind.schedule(empty_engine, "ada", every=60, arguments={"order_id": 1})
    role = f"reader_{token_hex(4)}"
    with empty_engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE ROLE {role} LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data")
    release(UNCHANGED, empty_engine.url.set(username=role, password="secret"))
    done = command.qstore("check", "shop:worker", cwd=tmp_path)
    with empty_engine.begin() as connection:
        connection.exec_driver_sql(f"DROP ROLE {role}")
    assert "read: 1 call and 1 schedule" in done.stdout, done.stderr
    assert done.returncode == 0
    assert role in done.stdout
    assert "secret" not in done.stdout


@pytest.mark.parametrize("empty_engine", [POSTGRESQL], indirect=True)
def test_the_worker_of_a_tenant_is_checked_in_its_schema(remind, release, empty_engine, tmp_path):
    tenant = {"schema_translate_map": {None: "north"}}
    with empty_engine.execution_options(**tenant).begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA north")
        remind.tasks.stores.naming.metadata.create_all(connection)
    release(f"sessions = sessionmaker(sessions().bind.execution_options(**{tenant}))")
    done = command.qstore("check", "shop:worker", cwd=tmp_path)
    assert "schema: north" in done.stdout
    assert "read: 0 calls" in done.stdout


@only_sqlite
def test_calls_whose_task_and_queue_are_both_gone_are_named_as_not_checked(remind, release, tmp_path):
    release("rest = qstore.Tasks(MetaData(), queues=['mails']).worker(sessions)")
    done = command.qstore("check", "shop:rest", cwd=tmp_path)
    assert done.returncode == 0
    assert "not checked: calls of unknown tasks in queues that the code does not declare (1 in default)" in done.stdout
