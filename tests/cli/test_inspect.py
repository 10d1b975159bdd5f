"""The `qstore` command in a shell. Each test runs several commands on the same stores."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from sqlalchemy import MetaData, create_engine

from qstore import Event, LocalKvRepository, LocalQueueRepository, Naming, TransportRepository, migrate, mount
from tests.support import postgres
from tests.support.backends import Backend, ManualClock
from tests.support.command import lines, qstore, refused
from tests.support.looking import fill
from tests.support.reference_files import NEWEST

pytestmark = pytest.mark.slow


def test_messages_are_sent_received_and_acked(tmp_path: Path) -> None:
    assert lines("send", "data/", "first", "--create", cwd=tmp_path) == [{"id": 1}]
    assert lines("send", "data", '{"n": 2}', "--as-json", cwd=tmp_path) == [{"id": 2}]
    assert qstore("send", "data", "-", cwd=tmp_path, given="from stdin").stdout == "3\n"
    first, second = lines("receive", "data", "-n", 2, "--visibility", 60, cwd=tmp_path)
    assert (first["payload"], first["attempt"], second["payload"]) == ("first", 1, {"n": 2})
    lines("ack", "data", first["receipt_handle"], second["receipt_handle"], cwd=tmp_path)
    assert qstore("receive", "data", "--ack", cwd=tmp_path).stdout.endswith("\tfrom stdin\n")
    assert lines("receive", "data", cwd=tmp_path, code=1) == []
    assert lines("stats", "data", cwd=tmp_path)[0][0]["rows"] == 0


def test_a_message_is_published_and_shown_by_peek_and_explain(tmp_path: Path) -> None:
    file = "transport.sqlite"
    event = '{"kind": "placed", "data": {"total": 40}}'
    assert lines("publish", file, "order-17", event, "--priority", 2, "--create", cwd=tmp_path) == [{"seq": 1}]
    [row] = lines("peek", file, cwd=tmp_path)
    assert (row["group_id"], row["state"], json.loads(row["event"])["data"]) == ("order-17", "ready", {"total": 40})
    [group] = lines("peek", file, "groups", cwd=tmp_path)
    assert (group["priority"], group["messages"]) == (2, 1)
    assert "is next in rotation" in qstore("explain", file, "order-17", cwd=tmp_path).stdout
    [found] = lines("explain", file, "--seq", 1, "--min-priority", 3, cwd=tmp_path)
    assert found["state"] == "below the floor"
    assert lines("explain", file, "nobody", cwd=tmp_path, code=1)[0]["state"] == "absent"
    with TransportRepository.open(tmp_path / file) as transport:
        lease = transport.claim("w", 60)
        assert lease is not None
        assert lease.event.kind == "placed"


def test_keys_are_put_read_scanned_and_deleted(tmp_path: Path) -> None:
    kv = ("kv",)
    assert qstore(*kv, "put", "data/", "user:1", "Ada", "--create", "--ttl", 1000, cwd=tmp_path).returncode == 0
    assert qstore(*kv, "put", "data", "user:2", "-", cwd=tmp_path, given="Bo\n").returncode == 0
    assert qstore(*kv, "get", "data", "user:2", cwd=tmp_path).stdout == "Bo\n"
    assert lines(*kv, "get", "data", "user:1", cwd=tmp_path) == [{"key": "user:1", "present": True, "value": "Ada"}]
    assert "no key 'x'" in refused(*kv, "get", "data", "x", cwd=tmp_path, code=1)
    assert "exists" in refused(*kv, "put", "data", "user:1", "Eve", "--if-not-exists", cwd=tmp_path, code=1)
    with LocalKvRepository.open(tmp_path / "data") as store:
        store.put("user:3", b"\xff")
    assert qstore(*kv, "scan", "data", "user:", cwd=tmp_path).stdout.split() == ["user:1", "user:2", "user:3"]
    assert lines(*kv, "scan", "data", "user:3", "--values", cwd=tmp_path) == [{"key": "user:3", "base64": "/w=="}]
    assert "expires at" in qstore("explain", "data", "--key", "user:1", cwd=tmp_path).stdout
    assert qstore(*kv, "delete", "data", "user:1", cwd=tmp_path).returncode == 0
    assert lines(*kv, "get", "data", "user:1", cwd=tmp_path, code=1) == [{"key": "user:1", "present": False}]


def test_purge_asks_for_confirmation(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue, LocalKvRepository.open(tmp_path) as kv:
        queue.send_many(["a", "b"])
        kv.put("gone", b"", ttl=0)
    denied = qstore("purge", tmp_path, cwd=tmp_path, given="n\n")
    assert denied.returncode == 1
    assert "Remove all messages of the queue" in denied.stderr
    assert lines("stats", tmp_path, cwd=tmp_path)[0][1]["rows"] == 2
    assert qstore("purge", tmp_path, cwd=tmp_path, given="y\n").stdout == "2 removed\n"
    assert lines("purge", tmp_path, "--yes", cwd=tmp_path) == [{"removed": 0}]
    assert lines("purge", tmp_path, "--expired", cwd=tmp_path) == [{"removed": 1}]


def test_stats_and_watch_print_a_table_or_json(tmp_path: Path, clock: ManualClock) -> None:
    backend = Backend(tmp_path)
    fill(backend, clock)
    backend.close()
    shown = qstore("stats", tmp_path, cwd=tmp_path)
    assert [line.split()[0] for line in shown.stdout.splitlines()] == ["store", "transport", "localkv", "localqueue"]
    assert "\x1b" not in shown.stdout
    transport, kv, queue = lines("stats", tmp_path, cwd=tmp_path)[0]
    assert (transport["rows"], kv["rows"], queue["rows"]) == (8, 3, 4)
    assert [store["name"] for store in (transport, kv, queue)] == ["transport", "localkv", "localqueue"]
    assert [store["queue"] for store in (transport, kv, queue)] == ["transport", None, "localqueue"]
    narrow = qstore("stats", tmp_path, cwd=tmp_path, COLUMNS="80").stdout.splitlines()
    assert len(narrow) == 4
    assert narrow[0].split() == ["store", "rows", "ready", "waiting", "in", "flight", "delayed", "expired", "oldest"]
    looks = lines("watch", tmp_path, "--count", 2, "--every", 0.1, cwd=tmp_path)
    assert [each["stores"][0]["store"] for each in looks] == ["transport", "transport"]
    assert "rows/s" in qstore("watch", tmp_path, "--count", 1, cwd=tmp_path).stdout


def test_migrate_runs_the_revisions_and_shows_them(tmp_path: Path) -> None:
    newest = ["activity.v1.1", "localkv.v1", NEWEST["localqueue"], NEWEST["transport"]]
    assert lines("migrate", "upgrade", "data/", cwd=tmp_path) == [newest]
    assert lines("migrate", "current", "data", cwd=tmp_path) == [newest]
    assert lines("migrate", "stamp", "data", "--store", "localkv", cwd=tmp_path) == [["localkv.v1"]]
    assert qstore("migrate", "check", "data", cwd=tmp_path).stdout == "No problems found.\n"
    engine = create_engine(f"sqlite:///{tmp_path / 'data' / 'localqueue.sqlite'}")
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TRIGGER redeliveries_insert")
    engine.dispose()
    assert "redeliveries_insert are missing" in lines("migrate", "check", "data", cwd=tmp_path, code=1)[0][0]
    assert "redeliveries_insert are missing" in qstore("doctor", "data", cwd=tmp_path).stdout
    script = qstore("migrate", "sql", "--store", "localkv", cwd=tmp_path).stdout
    assert "CREATE TABLE IF NOT EXISTS kv" in script
    assert '"qstore_transport_messages"' in qstore("migrate", "sql", cwd=tmp_path).stdout
    assert (
        '"shop_transport_messages"' in qstore("migrate", "sql", "postgresql", "--prefix", "shop_", cwd=tmp_path).stdout
    )


def test_an_application_database_is_used_with_its_prefix(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    migrate.upgrade(engine, naming=Naming("shop_"))
    engine.dispose()
    assert [each["rows"] for each in lines("stats", "shop.sqlite", cwd=tmp_path)[0]] == [0, 0, 0]
    assert lines("send", "shop.sqlite", "here", "--prefix", "shop_", cwd=tmp_path) == [{"id": 1}]
    assert lines("peek", "shop.sqlite", "queue", cwd=tmp_path)[0]["payload"] == "here"
    assert lines("migrate", "current", "shop.sqlite", "--prefix", "shop_", cwd=tmp_path)[0][0] == "localkv.v1"


def test_migrate_current_lists_mounted_stores_that_have_no_recorded_revision(tmp_path: Path) -> None:
    metadata = MetaData()
    mount(metadata)
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    metadata.create_all(engine)
    engine.dispose()
    printed = qstore("migrate", "current", "shop.sqlite", cwd=tmp_path).stdout
    assert NEWEST["transport"] in printed
    assert "marker transport.v1" in printed


def test_get_and_scan_of_keys_do_not_change_the_store(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "data") as store:
        store.put("expired", b"v", ttl=0)
        store.put("live", b"v")
    (tmp_path / "data/transport.sqlite").write_text("damaged")
    before = (tmp_path / "data/localkv.sqlite").read_bytes()
    assert "no key 'expired'" in refused("kv", "get", "data", "expired", cwd=tmp_path, code=1)
    assert qstore("kv", "get", "data", "live", cwd=tmp_path).stdout == "v"
    assert qstore("kv", "scan", "data", cwd=tmp_path).stdout == "live\n"
    assert (tmp_path / "data/localkv.sqlite").read_bytes() == before


def test_commands_find_mounted_stores_without_a_prefix(tmp_path: Path) -> None:
    place = "shop.sqlite"
    engine = create_engine(f"sqlite:///{tmp_path / place}")
    migrate.upgrade(engine, naming=Naming("shop_"))
    assert qstore("migrate", "check", place, cwd=tmp_path).stdout == "No problems found.\n"
    assert lines("migrate", "current", place, cwd=tmp_path) == [
        ["localkv.v1", NEWEST["localqueue"], NEWEST["transport"]]
    ]
    assert lines("send", place, "text", cwd=tmp_path) == [{"id": 1}]
    [message] = lines("receive", place, cwd=tmp_path)
    lines("ack", place, message["receipt_handle"], cwd=tmp_path)
    assert lines("publish", place, "g", '{"kind": "k"}', cwd=tmp_path) == [{"seq": 1}]
    assert qstore("kv", "put", place, "k", "v", cwd=tmp_path).returncode == 0
    assert qstore("kv", "get", place, "k", cwd=tmp_path).stdout == "v"
    assert qstore("kv", "scan", place, cwd=tmp_path).stdout == "k\n"
    assert lines("purge", place, "--yes", cwd=tmp_path) == [{"removed": 0}]
    migrate.upgrade(engine, naming=Naming("blog_"))
    with engine.connect() as connection:
        tables = connection.exec_driver_sql("SELECT count(*) FROM sqlite_schema WHERE type = 'table'").scalar()
    assert "one of blog_localqueue, shop_localqueue" in refused("send", place, "x", cwd=tmp_path)
    assert qstore("migrate", "upgrade", place, cwd=tmp_path).returncode == 0
    for command in (("kv", "get", place, "k"), ("kv", "put", place, "k", "w")):
        said = refused(*command, cwd=tmp_path)
        assert "found stores with the prefixes" in said
        assert "'shop_'" in said
        assert "'blog_'" in said
        assert "--prefix" in said
    assert qstore("kv", "get", place, "k", "--prefix", "shop_", cwd=tmp_path).stdout == "v"
    with engine.connect() as connection:
        assert tables == connection.exec_driver_sql("SELECT count(*) FROM sqlite_schema WHERE type = 'table'").scalar()
    engine.dispose()


@pytest.mark.postgresql
def test_a_server_is_used_by_its_url_and_the_password_is_never_printed(tmp_path: Path) -> None:
    url = postgres.database()
    secret = url.set(username=url.username or "postgres", password="s3cret").render_as_string(hide_password=False)
    said = [
        qstore("send", secret, "there", cwd=tmp_path),
        qstore("stats", secret, cwd=tmp_path),
        qstore("stats", secret, "--json", cwd=tmp_path),
        qstore("doctor", secret, cwd=tmp_path),
        qstore("migrate", "check", secret, cwd=tmp_path),
        qstore("explain", secret, "--id", 1, cwd=tmp_path),
    ]
    assert all("s3cret" not in each.stdout + each.stderr for each in said)
    assert [each.returncode for each in said] == [0, 0, 0, 1, 0, 0], said
    assert "fsync is off" in said[3].stdout  # the server of the tests runs without fsync
    postgres.drop(url)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("stats", "absent"), "there is no store"),
        (("stats", "absent.sqlite"), "there is no store"),
        (("peek", "foreign.sqlite"), "messages"),
        (("stats", "text"), "not a SQLite database"),
        (("stats", "oracle://me:s3cret@host/x"), "does not support oracle"),
        (("stats", "postgresql://me:s3cret@127.0.0.1:1/x"), "127.0.0.1"),
        (("watch", "postgresql://me:s3cret@host:port/x"), "found an invalid URL"),
        (("doctor", "store", "--prefix", "no good"), "prefix"),
        (("explain", "store", "--key", "k"), "no localkv in this view"),
        (("send", "absent/", "x"), "pass --create to create it"),
        (("receive", "absent"), "the store does not exist (found"),
        (("receive", "store", "-n", "0"), "max_messages"),
        (("publish", "store", "g", "no json"), "the store does not exist"),
        (("ack", "store", "1:other"), "receipt handle"),
        (("ack", "store", "1"), "expected a receipt handle of the form ID:TOKEN, found '1'"),
        (("kv", "get", "foreign.sqlite", "k"), "foreign.sqlite"),
        (("kv", "put", "text", "k", "v", "--create"), "text"),
        (("purge", "absent", "--yes"), "the store does not exist"),
        (("export", "absent", "out"), "found none in"),
        (("export", "store", "absent/out"), "absent/out"),
        (("import", "absent", "new/"), "absent"),
        (("import", "text", "new/"), "expected a file that export has written"),
        (("copy", "absent", "new/"), "absent"),
        (("migrate", "check", "absent.sqlite"), "no database"),
        (("migrate", "upgrade", "foreign.sqlite"), "foreign.sqlite"),
    ],
)
def test_bad_input_prints_one_clear_line(arguments: tuple[str, ...], said: str, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path / "store") as queue:
        queue.send("x")
        queue.receive(1)
    (tmp_path / "text").write_text("this is not a store")
    foreign = create_engine(f"sqlite:///{tmp_path / 'foreign.sqlite'}")
    with foreign.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE messages (id INTEGER PRIMARY KEY, body TEXT)")
    foreign.dispose()
    before = sorted(os.listdir(tmp_path))
    line = refused(*arguments, cwd=tmp_path)
    assert said in line
    assert "s3cret" not in line
    assert sorted(os.listdir(tmp_path)) == before


NO_RIGHTS = """
import os, sys
from qstore.__main__ import main
import difflib, qstore.cli.commands
if os.geteuid() == 0:
    os.setuid(65534)
main()
"""


@pytest.mark.parametrize("arguments", [("stats", "."), ("send", ".", "x"), ("doctor", ".")])
def test_a_read_only_directory_is_named_in_the_error(arguments: tuple[str, ...]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        LocalQueueRepository.open(directory).close()
        Path(directory, "localqueue.sqlite").chmod(0o444)
        Path(directory).chmod(0o555)
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", NO_RIGHTS, *arguments],
            capture_output=True,
            text=True,
            timeout=60,
            cwd=directory,
            check=False,
        )
        Path(directory).chmod(0o755)
        assert done.returncode == (1 if arguments[0] == "doctor" else 2), done
        assert "Traceback" not in done.stderr
        assert "writable for the -wal and -shm files" in done.stderr + done.stdout


@pytest.mark.parametrize("command", [(), ("stats",), ("publish",), ("kv", "put"), ("migrate", "upgrade"), ("export",)])
def test_help_describes_the_command_and_its_arguments(command: tuple[str, ...], tmp_path: Path) -> None:
    done = qstore(*command, "--help", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert "Usage: " in done.stdout
    assert "PLACE" in done.stdout
    assert len(done.stdout) > 300


def test_help_shows_each_command_under_a_heading_before_the_details(tmp_path: Path) -> None:
    import typer

    from qstore.cli import app

    commands, _, rest = qstore("--help", cwd=tmp_path).stdout.partition("Options:")
    listed = re.findall(r"^  ([a-z-]+)  ", commands, re.MULTILINE)
    assert sorted(listed) == sorted(vars(typer.main.get_command(app))["commands"])
    assert "Tasks and workers:\n  work " in commands
    assert "PLACE is" in rest


def test_every_command_can_print_json(tmp_path: Path) -> None:
    from qstore.cli import app

    def options(commands: object) -> dict[str, set[str]]:
        return {
            name: {option for parameter in each.params for option in getattr(parameter, "opts", ())}
            for name, each in commands.items()  # type: ignore[attr-defined]  # a dict of them
        }

    import typer

    program = typer.main.get_command(app)
    found = options(program.commands)  # type: ignore[attr-defined]  # a group has them
    for group in ("kv", "migrate"):
        found |= {f"{group} {name}": it for name, it in options(program.commands[group].commands).items()}  # type: ignore[attr-defined]  # the type of a group of commands is not public
        del found[group]
    assert len(found) >= 24
    without_json = [name for name, has in found.items() if "--json" not in has]
    assert without_json == ["web", "views", "work", "demo", "migrate sql"]
    assert Event.__name__


def test_message_that_the_output_cannot_contain_is_an_error_and_is_not_acked(tmp_path: Path) -> None:
    qstore("send", "data/", "5 €", "--create", cwd=tmp_path)
    command = [sys.executable, "-m", "qstore", "receive", "data", "--ack"]
    done = subprocess.run(command, cwd=tmp_path, env={"PYTHONIOENCODING": "latin-1"}, capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr.count(b"\n")) == (2, b"", 1)
    assert lines("stats", "data", cwd=tmp_path)[0][0]["rows"] == 1
