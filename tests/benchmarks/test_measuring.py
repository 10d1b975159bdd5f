"""Tests of the measurement code: rounds, ratios, limits, the table and the exit code."""

import importlib
import itertools
import json
import math
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.benchmarks import __main__ as command
from tests.benchmarks import filling, lines, measuring, peers
from tests.benchmarks.lines import Line, at_least, at_most
from tests.benchmarks.measuring import Contender, Scale

pytestmark = pytest.mark.slow


QUICK = Scale(quick=True)
FIGURES = {"ours": [20.0, 30.0, 10.0, 12.0], "raw": [10.0, 10.0, 10.0, 10.0]}
CHEAP = lines.plain("cheap", 3, "ms", at_most(5, must=True))
EXPENSIVE = lines.plain("expensive", 7, "ms", at_most(5, must=True))
OPTIONAL = lines.plain("wished for", 7, "ms", at_most(5))


def test_contenders_run_in_turns_and_the_first_round_is_not_counted() -> None:
    done: list[str] = []
    figures = measuring.interleaved(
        {
            "ours": Contender(lambda times: done.append(f"ours {times}"), before=lambda _: done.append("before")),
            "raw": Contender(lambda times: done.append(f"raw {times}"), times=30),
        },
        QUICK,
        times=10,
    )
    assert done == ["before", "ours 10", "raw 30"] * (QUICK.rounds + 1)
    assert [len(each) for each in figures.values()] == [QUICK.rounds] * 2


class FakeClock:
    """Replaces the clocks of `time`. It stands still until the test moves it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.at = 0.0
        for name in ("monotonic", "perf_counter"):
            monkeypatch.setattr(time, name, lambda: self.at)

    def advance(self, seconds: float) -> None:
        self.at += seconds


def test_no_round_starts_after_the_time_limit_except_the_minimum(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = FakeClock(monkeypatch)
    figures = measuring.interleaved({"ours": lambda _: clock.advance(60)}, QUICK, times=1)
    assert len(figures["ours"]) == measuring.LEAST_ROUNDS


def test_figure_is_the_time_of_one_call_without_preparation(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = FakeClock(monkeypatch)
    contender = Contender(lambda times: clock.advance(0.001 * times), before=lambda _: clock.advance(0.5))
    figures = measuring.interleaved({"ours": contender}, QUICK, times=10)
    assert figures["ours"] == pytest.approx([1000] * len(figures["ours"]))


def test_a_round_of_several_turns_includes_rare_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = FakeClock(monkeypatch)
    durations = itertools.cycle([0.001, 0.002, 0.001, 0.002, 0.007, 0.002])

    def work(times: int) -> None:
        clock.advance(next(durations))

    figures = measuring.interleaved({"ours": work, "raw": work}, QUICK, times=1, turns=3)
    assert lines.slower("a cycle", figures, "ours", "raw").value == pytest.approx(1.5)


def test_ratio_is_the_median_of_the_ratios_of_all_rounds() -> None:
    slower = lines.slower("a cycle", FIGURES, "ours", "raw")
    assert (slower.low, slower.value, slower.high) == (1.1, 1.6, 2.5)
    faster = lines.faster("a cycle", FIGURES, "raw", "ours")
    assert faster.value == 1.6


@pytest.mark.parametrize(
    ("limit", "verdict", "fails"),
    [
        (None, "", False),
        (at_most(3, must=True), "holds", False),
        (at_most(3, aim=1.7, must=True), "reaches the aim", False),
        (at_most(3, aim=1.5, must=True), "holds", False),
        (at_most(1.05, must=True), "REGRESSION", True),
        (at_most(1.05), "misses the goal", False),
        (at_most(1.5, must=True), "REGRESSION, doubtful", True),
        (at_most(2, must=True), "holds, doubtful", False),
        (at_least(1, must=True), "holds", False),
        (at_least(1, aim=1.05, must=True), "reaches the aim", False),
        (at_least(5, must=True), "REGRESSION", True),
    ],
)
def test_verdict_compares_the_ratio_with_the_limit(limit: lines.Limit | None, verdict: str, fails: bool) -> None:
    line = lines.slower("a cycle", FIGURES, "ours", "raw", limit)
    assert (line.verdict, line.fails) == (verdict, fails)


def test_missing_baseline_is_shown_and_a_missing_required_figure_fails() -> None:
    absent = lines.missing("a cycle", "somequeue", "not installed")
    assert not absent.fails
    assert "somequeue" in lines.shown(absent)
    assert "not installed" in lines.shown(absent)
    failed = lines.missing("a section", "", "it broke", at_most(1, must=True))
    assert failed.fails
    assert failed.verdict == "NOT MEASURED"


def test_row_contains_baseline_ratio_limit_aim_and_verdict() -> None:
    row = lines.shown(lines.slower("a cycle", FIGURES, "ours", "raw", at_most(2, aim=1.2, must=True)))
    for part in ("a cycle", "16.0 µs", "1.60 x the time of raw (10.0 µs)", "≤ 2 *", "≤ 1.2", "holds, doubtful"):
        assert part in row


@pytest.fixture
def sections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the sections by some with known results."""

    def raising(directory: Path, scale: Scale) -> Iterator[Line]:
        yield CHEAP
        raise ValueError("the disk is gone")

    made = {"good": [CHEAP, OPTIONAL], "bad": [CHEAP, EXPENSIVE]}
    modules = {name: SimpleNamespace(__doc__=name, lines=lambda *_, each=each: each) for name, each in made.items()}
    modules["broken"] = SimpleNamespace(__doc__="broken", lines=raising)
    monkeypatch.setattr(command, "SECTIONS", dict.fromkeys(modules, "a line"))
    monkeypatch.setattr(command, "import_module", lambda name: modules[name.rpartition(".")[2]])


@pytest.mark.usefixtures("sections")
def test_command_fails_if_a_required_limit_is_missed(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["good"]) == 0
    assert "regression" not in capsys.readouterr().out
    assert command.main(["good", "bad", "--quick"]) == 1
    assert "regression: bad: expensive" in capsys.readouterr().out


@pytest.mark.usefixtures("sections")
def test_exception_in_a_section_fails_the_run_but_not_the_other_sections(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["broken", "good"]) == 1
    said = capsys.readouterr().out
    assert "ValueError: the disk is gone" in said
    assert "wished for" in said


@pytest.mark.usefixtures("sections")
def test_results_are_written_as_json(tmp_path: Path) -> None:
    command.main(["--json", str(tmp_path / "report.json")])
    report = json.loads((tmp_path / "report.json").read_text(encoding="utf-8"))
    [cheap, expensive] = report["sections"]["bad"]
    assert (cheap["value"], cheap["limit"]["bound"], cheap["verdict"]) == (3, 5, "holds")
    assert (expensive["value"], expensive["verdict"], expensive["low"]) == (7, "REGRESSION", None)
    assert report["sections"]["broken"][-1]["verdict"] == "NOT MEASURED"


def test_unknown_section_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stopped:
        command.main(["speed"])
    assert stopped.value.code == 2
    assert "no section speed: expected some of tasks, light_load, " in capsys.readouterr().err


@pytest.mark.parametrize("section", command.SECTIONS)
def test_each_section_is_a_module_with_a_description(section: str) -> None:
    module = importlib.import_module(f"tests.benchmarks.{section}")
    assert module.__doc__
    assert callable(module.lines)


def test_missing_package_is_recognized() -> None:
    assert peers.named("sqlalchemy") is not None
    assert peers.named("no-such-queue-anywhere") is None


@pytest.mark.parametrize(("number", "said"), [(999, "999"), (1000, "1k"), (1500, "1,500"), (1_000_000, "1M")])
def test_large_numbers_are_shortened(number: int, said: str) -> None:
    assert measuring.short(number) == said


def test_store_filled_in_bulk_is_complete(tmp_path: Path) -> None:
    from qstore import TransportRepository, migrate, open_engine

    transport = filling.filled_transport(tmp_path / "transport.sqlite", messages=90, groups=10, parked=10)
    engine = open_engine(transport)
    assert migrate.check(engine) == ()
    engine.dispose()
    with TransportRepository.open(transport) as opened:
        claimed = [opened.claim("worker", 60) for _ in range(11)]
    assert [lease and lease.group_id for lease in claimed] == [*(f"g{n}" for n in range(10)), None]


def test_missing_figure_is_null_in_json() -> None:
    report = lines.as_json(lines.missing("a cycle", "somequeue", "not installed"))
    assert report["value"] is None
    assert not any(isinstance(value, float) and math.isnan(value) for value in report.values())


def test_missing_packages_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "named", lambda package: None)
    shown = [line for line in peers.lines(tmp_path, QUICK) if line.note.startswith("not installed")]
    assert {line.baseline for line in shown} == {peer.package for peer in peers.QUEUES}
    assert not any(line.fails for line in shown)


def test_counts_have_no_decimals() -> None:
    assert lines.number(2) == "2"
    assert lines.number(2.0) == "2.00"
