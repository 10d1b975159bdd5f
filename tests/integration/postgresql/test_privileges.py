"""The grants in "Privileges" of docs/postgresql.md are enough for roles that cannot create tables."""

import re
from html import unescape
from pathlib import Path
from urllib.parse import urljoin

import pytest
from sqlalchemy import MetaData, NullPool, create_engine
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.orm import Session, sessionmaker
from werkzeug.test import Client

import qstore
from qstore import dashboard
from tests.support import postgres
from tests.support.command import qstore as command

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


PAGE = Path(__file__).parents[3] / "docs" / "postgresql.md"


@pytest.fixture
def shop():
    """Tasks, and the URLs of the two roles."""
    url, metadata = postgres.empty_database(), MetaData()
    tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])
    metadata.create_all(create_engine(url, poolclass=NullPool))
    roles = f"{url.database}_app", f"{url.database}_reader"
    grants = re.findall(r"^GRANT .*", PAGE.read_text(encoding="utf-8").partition("## Privileges")[2], re.MULTILINE)
    with postgres.connect(url) as connection:
        connection.execute("REVOKE ALL ON SCHEMA public FROM PUBLIC")
        connection.execute(f"REVOKE TEMP ON DATABASE {url.database} FROM PUBLIC")
        for role in roles:
            connection.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'test'")
        for grant in grants:
            connection.execute(grant.replace("shop_", f"{url.database}_"))
    yield tasks, *(url.set(username=role, password="test") for role in roles)
    postgres.drop(url)
    with postgres.connect(postgres.server()) as connection:
        connection.execute(f"DROP ROLE {', '.join(roles)}")


def work(tasks, url):
    """Run a task of each queue, and leave a dead letter in each."""
    done = []

    @tasks.task(max_attempts=1)
    def mail(n: int) -> None:
        done.append(1 // n)

    @tasks.task(queue="orders", group="customer", max_attempts=1)
    def charge(session: Session, customer: str, n: int) -> None:
        done.append(2 // n)

    sessions = sessionmaker(create_engine(url, poolclass=NullPool))
    with sessions.begin() as session:
        for n in (1, 0):
            mail.options(unique=str(n)).send(session, n=n)
            charge.send(session, customer="ada", n=n)
    tasks.worker(sessions).drain()
    assert sorted(done) == [1, 2]


def test_the_application_works_and_the_reader_only_reads(shop, caplog):
    tasks, application, reader = shop
    work(tasks, application)
    assert "permission denied" not in caplog.text
    site = dashboard.wsgi(reader, authorize=lambda _: "read")
    client = Client(site)
    overview = client.get("/")
    assert overview.status_code == 200, overview.text
    links = {urljoin("/", link) for link in re.findall(r'<a [^>]*href="(?!http)([^"#]+)"', unescape(overview.text))}
    assert any("orders" in link for link in links), links
    for link in links:
        with client.get(link, follow_redirects=True) as page:
            assert page.status_code == 200, link
            assert "permission denied" not in page.get_data(as_text=True)
    site.close()
    for url in (application, reader):
        with pytest.raises(ProgrammingError, match="permission denied"):
            _create(url)


def _create(url):
    with create_engine(url, poolclass=NullPool).connect() as connection:
        connection.exec_driver_sql("CREATE TABLE public.mine ()")


def test_the_commands_work_with_these_roles(shop, tmp_path):
    tasks, *urls = shop
    work(tasks, urls[0])
    application, reader = (url.render_as_string(hide_password=False) for url in urls)
    for arguments in (
        ("stats", reader),
        ("doctor", reader),
        ("history", reader),
        ("dead-letters", reader),
        ("export", reader, "backup.jsonl"),
        ("pause", application, "--queue", "orders"),
        ("dead-letters", application, "--queue", "orders", "--redrive"),
    ):
        done = command(*arguments, cwd=tmp_path)
        assert "permission denied" not in done.stdout + done.stderr
        assert done.returncode == 0 or (arguments[0] == "doctor" and "dead letter" in done.stdout), done


@pytest.mark.parametrize("revoked", ["ALL", "UPDATE"])
def test_a_task_sends_with_a_role_that_cannot_write_the_localkv(shop, revoked):
    tasks, application, _ = shop
    owner, done = postgres.server().set(database=application.database), []
    with postgres.connect(owner) as connection:
        connection.execute(f"REVOKE {revoked} ON qstore_localkv_kv FROM {application.username}")

    @tasks.task
    def child() -> None:
        done.append("child")

    @tasks.task(max_attempts=1)
    def parent(session: Session) -> None:
        session.connection().exec_driver_sql(f"SET LOCAL ROLE {application.username}")
        child.send(session)

    sessions = sessionmaker(create_engine(owner, poolclass=NullPool))
    parent.send(sessions)
    tasks.worker(sessions).drain()
    assert done == ["child"]


def test_a_role_without_the_tables_of_calls_repairs_but_does_not_redrive(shop, tmp_path):
    """Only the steps of a dead call tell whether a redrive would pass its cleanup."""
    tasks, application, _ = shop
    work(tasks, application)
    tables = ", ".join(f"qstore_activity_{name}" for name in ("calls", "steps", "parked", "starts", "signals"))
    with postgres.connect(postgres.server().set(database=application.database)) as connection:
        connection.execute(f"REVOKE ALL ON {tables} FROM {application.username}")
    url = application.render_as_string(hide_password=False)

    repaired = command("repair", url, "--queue", "default", cwd=tmp_path)
    assert repaired.returncode == 0, repaired
    refused = command("dead-letters", url, "--redrive", "--queue", "default", cwd=tmp_path)
    assert "permission denied for table qstore_activity_steps" in refused.stderr


def test_repair_moves_a_sequence_with_the_grants_and_otherwise_names_the_missing_one(shop):
    tasks, application, _ = shop
    engine = create_engine(application, poolclass=NullPool)
    queue = tasks.stores.localqueue(engine, name="default")
    sequence = "qstore_default_localqueue_messages_id_seq"
    queue.send("first")
    with postgres.connect(postgres.server().set(database=application.database)) as owner:
        owner.execute(f"ALTER SEQUENCE {sequence} RESTART")
        assert qstore.migrate.repair(engine, naming=tasks.stores.naming)
        assert queue.send("second") == 2

        owner.execute(f"ALTER SEQUENCE {sequence} RESTART")
        owner.execute(f"REVOKE UPDATE ON {sequence} FROM {application.username}")
        with pytest.raises(qstore.InvalidInput, match=f"GRANT UPDATE ON SEQUENCE public.{sequence}"):
            qstore.migrate.repair(engine, naming=tasks.stores.naming)


def test_a_role_that_may_only_send_can_check_its_queue(shop):
    tasks, application, _ = shop
    role = application.username
    with postgres.connect(postgres.server().set(database=application.database)) as owner:
        owner.execute(
            f"REVOKE ALL ON qstore_default_localqueue_messages, qstore_default_localqueue_dead_letters FROM {role}"
        )
        owner.execute(f"GRANT INSERT, SELECT (id) ON qstore_default_localqueue_messages TO {role}")
    engine = create_engine(application, poolclass=NullPool)
    assert qstore.migrate.check(engine, naming=tasks.stores.naming) == ()


def test_repair_does_not_lower_a_restarted_sequence_that_its_role_cannot_select(shop):
    tasks, application, _ = shop
    engine = create_engine(application, poolclass=NullPool)
    queue, sequence = tasks.repository(engine, "default"), "qstore_default_localqueue_messages_id_seq"
    queue.send("first")
    with postgres.connect(postgres.server().set(database=application.database)) as owner:
        owner.execute(f"ALTER SEQUENCE {sequence} RESTART WITH 1000")
        owner.execute(f"REVOKE SELECT ON SEQUENCE {sequence} FROM {application.username}")
    qstore.migrate.repair(engine, naming=tasks.stores.naming)
    assert queue.send("second") >= 1000


def test_purge_expired_needs_no_right_to_update(shop):
    tasks, app, reader = shop
    with postgres.connect(postgres.server().set(database=app.database)) as owner:
        owner.execute(f"GRANT DELETE ON qstore_localkv_kv TO {reader.username}")
        owner.execute(
            "INSERT INTO qstore_localkv_kv (key, value, expires_at) SELECT n, '', 1 FROM generate_series(1, 2500) n"
        )
    assert tasks.stores.localkv(create_engine(reader, poolclass=NullPool)).purge_expired() == 2500
