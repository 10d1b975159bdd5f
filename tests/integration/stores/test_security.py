"""Security: SQL injection, passwords in output, and code execution by stored data."""

import ast
import logging
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData

import qstore
from qstore import (
    AsyncTransportRepository,
    Event,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    Naming,
    PayloadTooLarge,
    TransportRepository,
    UndecodablePayload,
    migrate,
    mount,
    open_async_engine,
    open_engine,
)
from qstore.discovery.search import display_target
from qstore.transfer import copy
from tests.support.backends import Backend
from tests.support.situations import STORES

pytestmark = pytest.mark.slow

HOSTILE = [
    "'; DROP TABLE kv; --",
    '"; DROP TABLE "kv"; --',
    "' OR '1'='1",
    "{kv}",
    "{0.__class__}",
    "%(key)s",
    ":key",
    "?",
    "$1",
    "\\",
    "]]",
    "`",
    "a; ATTACH 'b' AS c",
]


def test_a_value_is_never_run_as_sql(backend: Backend) -> None:
    transport: Any = backend.transport()
    kv, queue = backend.localkv(), backend.localqueue()
    for text in HOSTILE:
        kv.put(text, text.encode())
        transport.publish(text, Event(kind=text))
        queue.send(text)
    assert {key: value.decode() for key, value in kv.iter_prefix("")} == {text: text for text in HOSTILE}
    for text in HOSTILE:
        assert [key for key, _ in kv.scan_prefix(text).items] == [text]
        lease = transport.claim(text, 30)
        assert (lease.group_id, lease.event.kind, lease.worker_id) == (text, text, text)
        transport.ack(lease)
        kv.delete(text)
    messages = queue.receive(100)
    assert [message.payload for message in messages] == HOSTILE
    for text in HOSTILE:
        queue.ack(f"{messages[0].id}0000:{text}", strict=False)
    assert backend.sql("localkv", "SELECT * FROM {kv}") == []
    assert len(backend.sql("localqueue", "SELECT * FROM {messages}")) == len(HOSTILE)


@pytest.mark.parametrize("name", [*HOSTILE, "a b", "a-b", "a.b", "é", "a\0", "1a", "", "a" * 64])
def test_a_name_that_could_contain_sql_is_refused(name: str) -> None:
    calls: list[Callable[[], object]] = [
        lambda: Naming(name),
        lambda: Naming("qstore_", schema=name),
        lambda: mount(MetaData(), prefix=name),
        lambda: mount(MetaData(), schema=name),
        lambda: mount(MetaData(), stores=[name]),
        lambda: mount(MetaData(schema=name or "?")),
        lambda: migrate.sql(name),
        lambda: migrate.sql(naming=Naming("a_"), stores=[name]),
    ]
    for call in calls:
        with pytest.raises(InvalidInput):
            call()


SOURCES = sorted(
    {*Path(qstore.__file__).parent.rglob("*.py"), *(Path(__file__).parents[3] / "migrations").rglob("*.py")}
    - {Path(qstore.__file__).parent / "cli" / "work.py"}  # it imports the module that the user names
)


RUNS_DATA = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "yaml", "jsonpickle", "subprocess", "code", "runpy"}


RUNS_TEXT = {"eval", "exec", "compile", "__import__"}


RUNS_COMMANDS = {"system", "popen", "load_extension", "enable_load_extension"}


def test_the_source_never_runs_stored_data() -> None:
    """The source uses no pickle, no eval and no shell commands. It imports only modules whose names are constants."""
    found = {source: list(_find_code_execution(ast.parse(source.read_text(encoding="utf-8")))) for source in SOURCES}
    # `qstore work --processes` starts its own interpreter, without a shell.
    allowed = {"unix.py": {"subprocess"}, "windows.py": {"subprocess"}}
    assert {source.name: set(names) for source, names in found.items() if names} == allowed


@pytest.mark.parametrize(
    "text",
    [
        "import pickle",
        "from marshal import loads",
        "eval('1')",
        "os.system('ls')",
        "__import__(name)",
        "import_module(n)",
        "import_module(f'{n}.qstore.')",
    ],
)
def test_the_check_detects_source_that_runs_stored_data(text: str) -> None:
    assert list(_find_code_execution(ast.parse(text)))


def _find_code_execution(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names if each.name.partition(".")[0] in RUNS_DATA)
        elif isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] in RUNS_DATA:
            yield node.module or ""
        elif isinstance(node, ast.Call):
            name = getattr(node.func, "id", getattr(node.func, "attr", ""))
            if name in (RUNS_TEXT if isinstance(node.func, ast.Name) else RUNS_COMMANDS):
                yield name
            if name == "import_module" and not _is_known_module(node.args[0]):
                yield name


def _is_known_module(module: ast.expr) -> bool:
    """Return whether the name of a module is a constant, or begins with `qstore.`."""
    if isinstance(module, ast.JoinedStr):
        first = module.values[0]
        return isinstance(first, ast.Constant) and str(first.value).startswith("qstore.")
    return isinstance(module, ast.Constant)


SECRET = "hunter2-secret"


@pytest.mark.parametrize(
    "url",
    [
        f"postgresql://u:{SECRET}@127.0.0.1:1/db",
        f"postgresql+psycopg://u:{SECRET}@127.0.0.1:1/db?connect_timeout=2",
        f"postgresql://u@127.0.0.1:1/db?password={SECRET}",
        f"postgresql://u@127.0.0.1:1/db?sslpassword={SECRET}",
        f"oracle://u:{SECRET}@127.0.0.1/db",
        f"postgresql://u:{SECRET}@127.0.0.1:port/db",
        f"postgresql://u:p@{SECRET}@127.0.0.1/db",
        f"sqlite://u:{SECRET}@h/db",
        f"sqlite:///a.sqlite?key={SECRET}",
    ],
)
def test_no_error_or_log_contains_a_password(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.DEBUG)
    calls: list[Callable[[], object]] = [
        *(lambda kind=kind: kind.open(url).close() for kind in STORES.values()),
        lambda: _connected(url),
        lambda: repr(TransportRepository(open_engine(url))),
        lambda: repr(AsyncTransportRepository(open_async_engine(url))),
        lambda: display_target(url),
        lambda: copy(url, tmp_path / "copy"),
        lambda: copy(tmp_path / "source", url),
    ]
    LocalKvRepository.open(tmp_path / "source").close()
    for call in calls:
        try:
            said = str(call())
        except Exception as error:  # noqa: BLE001  errors of other libraries too
            said = "".join(map(str, _error_texts(error)))
        assert SECRET not in said
    assert SECRET not in caplog.text


def _connected(url: str) -> str:
    engine = open_engine(url)
    try:
        return repr(TransportRepository(engine)) + str(engine.connect())
    finally:
        engine.dispose()


def _error_texts(error: BaseException | None) -> Iterator[str]:
    while error is not None:
        yield f"{error} {error!r}"
        error = error.__cause__ or error.__context__


def test_no_error_repr_or_log_contains_a_payload(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Only `UndecodablePayload.raw` has the payload.

    Its cause is an error of pydantic, which shows the expected fields.
    """
    caplog.set_level(logging.DEBUG)
    with TransportRepository.open(tmp_path) as transport, LocalQueueRepository.open(tmp_path) as queue:
        transport.publish("g", Event(kind=SECRET))
        queue.send({"password": SECRET})
        with closing(sqlite3.connect(tmp_path / "transport.sqlite", isolation_level=None)) as connection:
            connection.execute("UPDATE messages SET event = ?", (f'{{"password": "{SECRET}"}}',))
        lease: Any = transport.claim("w", 5)
        with pytest.raises(UndecodablePayload, match="kind: Field required") as undecodable:
            _ = lease.event
        [message] = queue.receive()
        said = [repr(lease), str(lease), repr(message), str(message), str(undecodable.value)]
        for payload in (SECRET * 10_000, [SECRET * 10_000]):
            with pytest.raises(PayloadTooLarge) as caught:
                queue.send(payload)
            said += _error_texts(caught.value)
    assert SECRET not in "".join(said) + caplog.text


def test_size_limits_are_checked_before_a_write(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv, LocalQueueRepository.open(tmp_path) as queue:
        for call in (
            lambda: kv.put("a", bytes(16 * 1024 * 1024 + 1)),
            lambda: kv.put_many({"b": b"", "a": bytearray(16 * 1024 * 1024 + 1)}),
            lambda: queue.send("x" * 65_537),
            lambda: queue.send_many(["a", {"a": "x" * 65_537}]),
        ):
            with pytest.raises(PayloadTooLarge):
                call()
        with pytest.raises(InvalidInput):
            queue.receive(1001)
        deep: list[Any] = []
        for _ in range(100_000):
            deep = [deep]
        with pytest.raises(InvalidInput):
            queue.send(deep)
    for store, table in (("localkv", "kv"), ("localqueue", "messages")):
        with closing(sqlite3.connect(tmp_path / f"{store}.sqlite")) as connection:
            assert connection.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,)
