"""The `qstore demo` command."""

import os
import re
import subprocess
import sys
from contextlib import nullcontext
from ctypes import c_int
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from qstore import open_view
from qstore.cli import app
from qstore.demo import killing
from qstore.demo.orders import Charge, Tracking
from tests.support.conditions import wait_until
from tests.support.dashboard_requests import get


def qstore(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "qstore", *arguments], capture_output=True, text=True, timeout=110, check=False
    )


@pytest.mark.slow
def test_demo_shows_tasks_and_checks_their_work_after_workers_were_killed(tmp_path: Path) -> None:
    run = qstore("demo", "--dir", str(tmp_path / "demo"))
    assert run.returncode == 0, run.stdout + run.stderr
    assert '@tasks.task(queue="charges", group="customer")\ndef charge(' in run.stdout
    assert re.search(r"(worker \d) was killed while it charged order 100.*\n +(?!\1)worker \d charged", run.stdout)
    steps = r"(worker \d) packed (parcel .+)\n +\1 labelled \2\n +\1 was killed .*\n +(?!\1)worker \d sent \2\n"
    assert re.search(steps, run.stdout)
    assert run.stdout.count(" kept\n") == 8
    command = run.stdout.rpartition(": qstore ")[2].split()
    assert "charges" in CliRunner().invoke(app, command).stdout


def broken(checks):
    return [check.subject for check in checks if check.found != check.promised]


@pytest.mark.parametrize(
    ("orders", "killed", "subjects"),
    [
        ([1, 2, 3], 7, []),
        ([1, 2], 7, ["orders charged"]),
        ([1, 2, 3, 3], 7, ["charged more than once"]),
        ([1, 3, 2], 7, ["charged out of their customer's order"]),
        ([1, 2, 3], 8, ["taken over from the killed worker"]),
        ([1, 2, 3], 0, ["taken over from the killed worker"]),
    ],
)
def test_demo_finds_wrong_charges(monkeypatch, orders, killed, subjects):
    monkeypatch.setattr(killing, "ORDERS", 3)
    monkeypatch.setattr(killing, "FATAL_ORDER", 2)
    charges = [Charge(order_id=order, customer="ada", pid=8) for order in orders]
    assert broken(killing.check_charges(charges, killed)) == subjects


def test_demo_finds_a_task_that_has_started_again_from_its_first_step():
    before = [Tracking(parcel="1", status=status, pid=7) for status in ("packed", "labelled")]
    again = [Tracking(parcel="2", status=status, pid=8) for status in ("packed", "labelled", "sent")]
    assert broken(killing.check_steps([*before, Tracking(parcel="1", status="sent", pid=8)], killed=7)) == []
    assert broken(killing.check_steps(before + again, killed=7)) == [
        "steps finished by another worker",
        "steps that took effect more than once",
        "different parcel numbers",
    ]


def test_worker_ends_abruptly_on_a_system_without_sigkill(monkeypatch):
    monkeypatch.delattr("signal.SIGKILL", raising=False)
    monkeypatch.setattr("os._exit", sys.exit)
    with pytest.raises(SystemExit, match="1"):
        killing._kill_once(c_int())


@pytest.mark.slow
def test_web_demo_shows_a_running_shop_and_leaves_nothing_after_sigterm(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "qstore", "demo", "--web", "--port", "0"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        try:
            assert run.stdout is not None
            port = next(int(url[1]) for line in run.stdout if (url := re.search(r"http://127.0.0.1:(\d+)/", line)))
            errors = ("ConnectionRefusedError", "ValueError", "KeyError", "BankUnavailable")
            wait_until(lambda: all(error in get(port, "/dead-letters")[1] for error in errors))
            wait_until(lambda: "checked the stores" in get(port, "/")[1])
            assert "count_unpaid_orders" in get(port, "/schedules")[1]
            assert "customer:acme" in get(port, "/schedules")[1]
            assert "order_id" in get(port, "/calls?state=cancelled")[1]
            wait_until(lambda: "update_crm" in get(port, "/limits")[1])
            wait_until(lambda: "picked-up:" in get(port, "/signals")[1])
            wait_until(lambda: "of keys and values" in get(port, "/keys")[1])
            [file] = tmp_path.glob("*/shop.sqlite")
            with open_view(file) as view:
                with view.engine.connect() as connection:
                    undone = "SELECT DISTINCT name FROM qstore_steps_view WHERE undo = 'done' ORDER BY name"
                    assert connection.exec_driver_sql(undone).scalars().all() == ["credit note", "return label"]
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


@pytest.mark.slow
def test_demo_refuses_a_directory_with_stores(tmp_path: Path) -> None:
    (tmp_path / "localkv.sqlite").touch()
    run = qstore("demo", "--dir", str(tmp_path))
    assert run.returncode == 2
    assert run.stderr.strip().startswith("qstore demo: dir: expected a directory without stores, found localkv.sqlite")
    assert len(run.stderr.strip().splitlines()) == 1


@pytest.mark.parametrize(("charged", "sent"), [(1, 2), (2, 1)])
def test_demo_exits_non_zero_if_a_promise_is_broken(monkeypatch, charged, sent):
    workers = SimpleNamespace(
        charge_orders=lambda: killing.Report([], [killing.Check("charged", charged, promised=2)]),
        ship_order=lambda: killing.Report([], [killing.Check("sent", sent, promised=2)]),
    )
    monkeypatch.setattr(killing, "running_workers", lambda _: nullcontext(workers))
    outcome = CliRunner().invoke(app, ["demo"])
    assert (outcome.exit_code, outcome.output.count("BROKEN")) == (1, 1)


def test_demo_begins_with_the_three_stores(monkeypatch):
    report = killing.Report([], [])
    workers = SimpleNamespace(charge_orders=lambda: report, ship_order=lambda: report)
    monkeypatch.setattr(killing, "running_workers", lambda _: nullcontext(workers))
    first_part = CliRunner().invoke(app, ["demo"], catch_exceptions=False).output.partition("2. A task")[0]
    results = ("['ada', 'bob']", "['now']", "[True, False]", "{'now': 'in flight', 'later': 'delayed'}", "localkv.v1")
    assert [result for result in results if result not in first_part] == []


@pytest.mark.slow
def test_demo_without_the_extra_says_what_to_install() -> None:
    without = "import sys; sys.modules['typer'] = None; from qstore.__main__ import main; main()"
    run = subprocess.run([sys.executable, "-c", without], capture_output=True, text=True, timeout=60, check=False)
    assert run.returncode == 1
    assert "pip install 'qstore[cli]'" in run.stderr
