"""The code blocks of each page run in their order, from an empty directory, as a reader runs them.

- `python` blocks run in one session, like the cells of a notebook. A block with a title is a file.
- `sh` blocks run line by line.
- `py` blocks are excerpts of code that runs elsewhere. `test_pages.py` checks that.
- A `text` block shows the output of the block before it. After a shell command, its numbers can differ.
"""

import importlib
import logging
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest
from sqlalchemy import Engine

from qstore.__main__ import main
from qstore.repository import Repository
from tests.docs.preparations import PREPARATIONS, mysql_server, server
from tests.support.conditions import PATIENCE
from tests.support.dashboard_requests import check_mounts, one_visit
from tests.support.manual import ESSENTIALS, ROOT, RUNNABLE, Block, blocks_of, blocks_to_run
from tests.support.programs import run

INSTALLATION = ("git clone ", "pip ", "python3 -m venv ", ".venv/bin/")
"""Commands that need a network or a clone. CI runs them."""

SERVERS = ("uvicorn ", "gunicorn ")
"""Commands that do not end. `test_chats.py` runs them."""

WORK = """
import sys
from qstore import AsyncWorker, Worker
from qstore.__main__ import main
Worker.run, AsyncWorker.run = Worker.drain, AsyncWorker.drain
sys.argv = {}
main()
"""
"""Runs `qstore work` until no message is left, and not until Ctrl-C."""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The empty directory in which the reader works."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    with mock.patch.dict(os.environ):
        yield tmp_path


@pytest.fixture
def reader(folder: Path) -> Iterator[ModuleType]:
    with _new_script(folder) as script:
        yield script


@contextmanager
def _new_script(folder: Path) -> Iterator[ModuleType]:
    """Yield the module in which the Python blocks run. Afterwards, forget the modules of the folder."""
    before = set(sys.modules)
    script = ModuleType("reader")
    del script.__spec__  # otherwise, a traceback warns that the module has no loader
    sys.modules["reader"] = script  # pydantic and SQLAlchemy look up annotations there
    try:
        yield script
    finally:
        for name in set(sys.modules) - before:
            if str(getattr(sys.modules[name], "__file__", "")).startswith(str(folder)) or name == "reader":
                _close_all(sys.modules.pop(name))


def _close_all(module: ModuleType) -> None:
    """The pages leave engines and stores open until Python ends."""
    for value in vars(module).values():
        if isinstance(value, Engine):
            value.dispose()
        elif isinstance(value, Repository):
            value.close()


QUICK = ("models", "queues")
"""Pages that the default tests run. CI runs all."""

LIBRARIES = {
    "README": ["pandas"],
    "analysis": ["pandas", "matplotlib", "altair", "duckdb", "xlsxwriter"],
    "application": ["fastapi", "flask_sqlalchemy"],
    "coming-from": ["celery", "fastapi", "httpx", "litestar"],
    "dashboard": ["fastapi", "flask", "litestar"],
    "data-layer": ["pandas"],
    "file-formats": ["turso"],
    "keys": ["dogpile.cache", "flask_caching", "flask_limiter"],
    "monitoring": ["prometheus_client", "opentelemetry.trace", "sentry_sdk"],
    "notebooks": ["pandas", "matplotlib"],
    "topics": ["socketio"],
}
"""What the code of a page needs besides the extra `test`."""


def _marks(page: Path) -> Iterator[pytest.MarkDecorator]:
    if page.stem not in QUICK:
        yield pytest.mark.slow
    if PREPARATIONS.get(page.stem) is server:
        yield pytest.mark.postgresql
    if PREPARATIONS.get(page.stem) is mysql_server:
        yield pytest.mark.mysql


@pytest.fixture
def restored_logging() -> Iterator[None]:
    """An application on a page can configure the root logger, as Litestar does."""
    handlers, level = logging.root.handlers[:], logging.root.level
    yield
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)


@pytest.mark.filterwarnings("ignore:Using `httpx` with `starlette.testclient`")  # the TestClient of FastAPI
@pytest.mark.usefixtures("restored_logging")
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=list(_marks(page)), id=page.stem) for page in RUNNABLE],
)
def test_code_blocks_run_in_the_order_of_their_page(
    page: Path, reader: ModuleType, capfd: pytest.CaptureFixture[str]
) -> None:
    for library in LIBRARIES.get(page.stem, ()):
        pytest.importorskip(library, reason="the extra test-all contains it")
    if page.stem == "analysis" and shutil.which("sqlite3") is None:
        pytest.skip("the program sqlite3 is not on PATH")
    if page.stem in PREPARATIONS:
        PREPARATIONS[page.stem]()
    _run_blocks(blocks_to_run(page), reader, capfd)
    if page.stem == "dashboard":
        check_mounts(vars(reader))
    elif page.stem == "application":
        _check_requests()
    elif page.stem == "coming-from":
        _check_worker_in_litestar(reader)
    elif page.stem == "README":
        assert _run_command("alembic check") == 0


@pytest.mark.slow
@pytest.mark.usefixtures("restored_logging")
def test_the_essentials_run_in_their_order_in_one_folder(
    folder: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each page is a new script, which finds only the files and the rows that the earlier pages have left."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # these pages need none, and they load slowly
    for page in ESSENTIALS:
        for library in LIBRARIES.get(page.stem, ()):
            pytest.importorskip(library, reason="the extra test-all contains it")
    for page in ESSENTIALS:
        with _new_script(folder) as script:
            _run_blocks(blocks_of(page), script, capfd)


def _run_blocks(blocks: list[Block], reader: ModuleType, capfd: pytest.CaptureFixture[str]) -> None:
    output, previous = "", ""
    for block in blocks:
        place = f"{block.page.relative_to(ROOT)}:{block.line}"
        if block.title is not None:
            Path(block.title).parent.mkdir(parents=True, exist_ok=True)
            Path(block.title).write_text(block.code, encoding="utf-8")
            importlib.invalidate_caches()
        elif block.language == "python":
            # The empty lines give a traceback the line numbers of the page.
            exec(compile("\n" * (block.line - 1) + block.code, block.page, "exec"), vars(reader))
            output = capfd.readouterr().out
        elif block.language == "sh":
            output = ""
            for command in _commands(block):
                code = _run_command(command)
                found = capfd.readouterr()
                assert code in _expected(command), f"{place}: {command}\n{found.out}{found.err}"
                output += found.out
        elif block.language == "text" and previous in ("python", "sh"):
            assert _comparable(block.code, previous) == _comparable(output, previous), place
        previous = block.language


def _check_requests() -> None:
    """The views of the FastAPI and Flask applications in docs/application.md send their calls."""
    from fastapi.testclient import TestClient

    with TestClient(importlib.import_module("api").app) as client:
        assert client.post("/orders").json() == "order 1 is confirmed"
    flask = importlib.import_module("newsletter")
    assert flask.app.test_client().post("/subscribers/ada").status_code == 200
    assert flask.create_worker().drain() == 1
    with flask.app.app_context():
        flask.db.engine.dispose()


def _check_worker_in_litestar(reader: ModuleType) -> None:
    """The worker in docs/coming-from.md gives a task its context."""
    from litestar.testing import TestClient

    confirm = importlib.import_module("jobs").confirm
    with reader.SessionLocal.begin() as session:
        session.add(reader.Order(id=18))
        sent = confirm.send(session, order_id=18, user_id=1)
    app = importlib.import_module("litestar_app").app
    with TestClient(app):
        assert confirm.result(reader.engine, sent, timeout=PATIENCE) == "confirmed"


def _commands(block: Block) -> list[str]:
    lines = block.code.replace("\\\n", " ").splitlines()
    return [line for line in lines if line.strip() and not line.startswith("#")]


def _run_command(command: str) -> int:
    """Run a shell command. Returns its exit code."""
    if command.startswith(INSTALLATION + SERVERS):
        return 0
    words = shlex.split(os.path.expandvars(command), comments=True)
    if words[:2] == ["qstore", "work"]:
        done = run("-c", WORK.format(words))
        print(done.stdout, done.stderr)
        return done.returncode
    if words[:2] == ["qstore", "check"]:  # this process can have imported another version of the tasks
        done = run("-m", *words)
        print(done.stdout, done.stderr)
        return done.returncode
    if words[0] != "qstore" or set(words) & {"|", ">", "<", "&&", "&"}:
        return subprocess.run(["bash", "-c", command], timeout=100, check=False).returncode
    if words[1] == "web" or "--web" in words:
        with one_visit():
            return _run_qstore([*words, "--port", "0"])
    return _run_qstore(words)


def _run_qstore(words: list[str]) -> int:
    try:  # in this process: most of the time of a short command is the start of Python
        with mock.patch.object(sys, "argv", words):
            main()
    except SystemExit as end:
        return int(end.code or 0)
    return 0


def _expected(command: str) -> tuple[int, ...]:
    """The exit codes after which a command has worked."""
    if command.endswith("# exits with 1"):
        return (1,)
    if "| jq " in command:
        return (0, 127)  # 127: this machine has no jq
    # 1: the message was handled; this machine's SQLite has a known bug.
    return (0, 1) if command.startswith(("qstore explain", "qstore doctor")) else (0,)


def _comparable(output: str, language: str) -> list[str]:
    """Return the words of an output. The page may break its lines elsewhere."""
    return (re.sub(r"\d[\d.,:-]*", "0", output) if language == "sh" else output).split()
