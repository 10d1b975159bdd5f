"""A command imports only what it runs."""

import subprocess
import sys
from pathlib import Path

import pytest
import typer.main

from qstore import LocalKvRepository, LocalQueueRepository
from qstore.cli.group import NAMES, create_app
from tests.support.command import qstore
from tests.support.programs import run

COUNTING = """
import sys
import sqlalchemy.dialects.sqlite, typer
import qstore
from qstore.__main__ import main

qstore.mount(sqlalchemy.MetaData())
before = set(sys.modules)
try:
    main()
finally:
    print(*sys.modules.keys() - before, file=sys.stderr)
"""
"""Runs a command, and prints the modules that it has added. Those of typer do not count: old versions import rich."""

WORKER = """
import signal
import qstore

queue = qstore.LocalQueueRepository.open("data")
worker = qstore.Worker(queue, lambda payload: signal.raise_signal(signal.SIGTERM))
"""

HEAVY = {"alembic", "jinja2", "qstore.calls", "qstore.explore", "qstore.tasks", "qstore.transfer", "rich", "uvicorn"}


def commands_in(names: list[str]) -> dict[str, object]:
    commands: dict[str, object] = vars(typer.main.get_command(create_app(names)))["commands"]
    return commands


def modules_of_commands() -> set[str]:
    create_app(NAMES)  # imports them
    in_package = [name for name in sys.modules if name.startswith("qstore.cli.")]
    return {name for name in in_package if hasattr(sys.modules[name], "add_to")}


def test_each_command_is_found_in_its_module() -> None:
    assert [name for name in NAMES if name not in commands_in([name])] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "command_modules", "heavy", "most"),
    [
        ("kv get data greeting", {"keys", "key_usage"}, set(), 30),
        ("kv put data greeting hi", {"keys", "key_usage"}, set(), 30),
        ("send data hello", {"messages"}, set(), 30),
        ("receive data --ack", {"messages"}, set(), 30),
        ("migrate current data", {"migrate"}, set(), 30),
        ("work shop:worker", {"work"}, set(), 110),
        ("peek data --json", {"peek"}, {"qstore.calls", "qstore.explore"}, 190),
    ],
)
def test_a_command_loads_few_modules_beyond_those_of_mount(
    line: str, command_modules: set[str], heavy: set[str], most: int, tmp_path: Path
) -> None:
    with LocalKvRepository.open(tmp_path / "data") as keys, LocalQueueRepository.open(tmp_path / "data") as queue:
        keys.put("greeting", b"hello")
        queue.send("hello")
    (tmp_path / "shop.py").write_text(WORKER)

    # `tests.support.programs.run` would fork a process that has imported all commands.
    command = [sys.executable, "-c", COUNTING, *line.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode == 0, done.stderr
    loaded = set(done.stderr.splitlines()[-1].split())
    assert {name.removeprefix("qstore.cli.") for name in loaded & modules_of_commands()} == command_modules
    assert loaded & HEAVY == heavy
    assert len(loaded) <= most, sorted(loaded)


@pytest.mark.slow
def test_a_mistyped_command_is_compared_with_all_commands(tmp_path: Path) -> None:
    if "suggest_commands" not in vars(create_app([])):
        pytest.skip("this version of typer suggests no commands")
    assert "Did you mean 'receive'" in qstore("recieve", cwd=tmp_path).stderr


@pytest.mark.slow
def test_completion_offers_the_commands_of_all_modules(tmp_path: Path) -> None:
    environment = {"_QSTORE_COMPLETE": "complete_bash", "COMP_WORDS": "qstore re", "COMP_CWORD": "1"}
    program = "import sys; from qstore.__main__ import main; sys.argv = ['qstore']; main()"
    done = run("-c", program, cwd=tmp_path, environment=environment)
    assert sorted(done.stdout.split()) == ["receive", "release", "repair", "resume", "retry"]
