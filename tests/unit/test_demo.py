"""The `qstore demo` command."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner

from qstore import demo, open_view
from qstore.cli import app
from tests.docs.dashboards import get


def qstore(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "qstore", *arguments], capture_output=True, text=True, timeout=110, check=False
    )


@pytest.mark.slow
def test_demo_shows_code_and_checks_the_work_after_a_worker_was_killed(tmp_path: Path) -> None:
    run = qstore("demo", "--dir", str(tmp_path / "demo"))
    assert run.returncode == 0, run.stdout + run.stderr
    assert ">>> message.payload\n{'resize': 'cat.png'}\n" in run.stdout
    assert "stores.transport(session).publish(customer, event)\n" in run.stdout
    assert "1 worker was killed while it charged order" in run.stdout
    assert run.stdout.count("kept") == 4
    assert (tmp_path / "demo" / "application.sqlite").exists()


def wait_until(condition: Callable[[], object]) -> None:
    while not condition():  # the timeout of the tests ends this
        time.sleep(0.1)


@pytest.mark.slow
def test_web_demo_shows_a_running_shop_and_leaves_nothing_after_sigterm(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "qstore", "demo", "--web", "--port", "0"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        try:
            assert run.stdout is not None
            port = next(int(url[1]) for line in run.stdout if (url := re.search(r"http://127.0.0.1:(\d+)/", line)))
            errors = ("ConnectionRefusedError", "ValueError", "KeyError")
            wait_until(lambda: all(error in get(port, "/dead-letters")[1] for error in errors))
            wait_until(lambda: "checked the stores" in get(port, "/")[1])
            assert "count_unpaid_orders" in get(port, "/schedules")[1]
            assert "last-order:ada" in get(port, "/keys?prefix=last")[1]
            [file] = tmp_path.glob("*/shop.sqlite")
            with open_view(file) as view:
                head, second, *_ = view.browse.messages("orders", group_id="acme").rows
                assert (head["state"], second["state"]) == ("delayed", "waiting")
                letter = view.browse.dead_letters("mails", reason="ConnectionRefusedError").rows[0]["id"]
                redrive = ["dead-letters", str(file), str(letter), "--queue", "mails", "--redrive"]
                assert CliRunner().invoke(app, redrive).exit_code == 0
                wait_until(lambda: view.browse.message("mails", letter) is None)
        finally:
            run.terminate()
        assert (run.communicate()[1], run.returncode) == ("", 0)
    assert list(tmp_path.iterdir()) == []


def test_web_demo_changes_nothing_if_it_cannot_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def error_of(*arguments: str) -> str:
        return str(CliRunner().invoke(app, ["demo", *arguments]).exception)

    (tmp_path / "shop.sqlite").touch()
    assert "found shop.sqlite" in error_of("--web", "--port", "0", "--dir", str(tmp_path))
    assert "together with --web" in error_of("--port", "0")
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert "pip install 'qstore[web]'" in error_of("--web", "--dir", str(tmp_path / "new"))
    assert [(file.name, file.stat().st_size) for file in tmp_path.iterdir()] == [("shop.sqlite", 0)]


def test_demo_refuses_a_directory_with_stores(tmp_path: Path) -> None:
    (tmp_path / "localkv.sqlite").touch()
    run = qstore("demo", "--dir", str(tmp_path))
    assert run.returncode == 2
    assert run.stderr.strip().startswith("qstore demo: dir: expected a directory without stores, found localkv.sqlite")
    assert len(run.stderr.strip().splitlines()) == 1


def test_demo_exits_non_zero_if_a_promise_is_broken(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(demo, "run_workers", lambda _: iter([demo.Result("orders charged", found=1, promised=2)]))
    outcome = CliRunner().invoke(app, ["demo", "--dir", str(tmp_path / "demo")])
    assert outcome.exit_code == 1
    assert "BROKEN" in outcome.output


def test_demo_without_the_extra_says_what_to_install() -> None:
    without = "import sys; sys.modules['typer'] = None; from qstore.__main__ import main; main()"
    run = subprocess.run([sys.executable, "-c", without], capture_output=True, text=True, timeout=60, check=False)
    assert run.returncode == 1
    assert "pip install 'qstore[cli]'" in run.stderr
