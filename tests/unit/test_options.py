"""The options that select tests, and the check of CI's reports."""

from xml.etree import ElementTree as ET

import pytest

from tests.support import ci_reports, covering
from tests.support import options as plugin
from tests.support.programs import run

pytestmark = pytest.mark.slow

SUITE = """
from pytest import mark, skip
from tests.support.servers import require_marker
attempts = []

def test_quick(): pass
def test_skipped(): skip()
def test_unmarked(): require_marker("postgresql")
@mark.slow
def test_slow(): pass
@mark.exhaustive
def test_exhaustive(): pass
@mark.exhaustive_if(a=[1, 2], b=3)
@mark.parametrize("a, b", [(1, 3), (2, 3)])
def test_matching(a, b): pass
@mark.slow
@mark.exhaustive_if(a=1, b=3)
@mark.parametrize("a, b", [(1, 4)])
def test_differing(a, b): pass
@mark.postgresql
def test_server(): require_marker("postgresql")
@mark.mysql
def test_mysql(): pass
@mark.timing
def test_timing():
    attempts.append("timing")
    assert attempts.count("timing") == 2
def test_flaky():
    attempts.append("flaky")
    assert attempts.count("flaky") == 2
"""


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", "quick server"),
        ("--db postgresql", "server"),
        ("--db sqlite --slow", "quick slow differing"),
        ("--all", "quick server slow exhaustive matching differing"),
        ("suite", "quick server"),
        ("suite/test_all.py", "quick server slow differing"),
        ("suite/test_all.py::test_slow", "slow"),
        ("--repeat-timing", "quick server timing"),
    ],
)
def test_the_options_select_by_markers_and_the_report_names_the_rest(tmp_path, capsys, options, expected):
    suite = tmp_path / "suite"
    suite.mkdir()
    (suite / "__init__.py").touch()
    (suite / "test_all.py").write_text(SUITE)
    arguments = "-p", "tests.support.options", "--junitxml=report.1.xml", *options.split()
    done = run("-m", "pytest", *arguments, cwd=tmp_path, warnings_as="default")

    passed = {name.removeprefix("suite.test_all::test_") for name in ci_reports.passed(tmp_path)}
    assert passed == set(expected.split()), done
    assert ci_reports.check(ci_reports.defined(suite), tmp_path) == 1
    printed = capsys.readouterr().out
    assert "No case has passed: suite.test_all::test_skipped" in printed
    assert f"{len(passed)} of 11 test functions" in printed


COMBINATIONS = """
from pytest import fixture, mark, param

@fixture(params=["file", "async file", param("server", marks=mark.postgresql)])
def backend(request): pass

@mark.slow
@mark.parametrize("size", [1, 2])
def test_put(backend, size): pass
"""


@pytest.mark.parametrize(
    ("options", "count"), [("--slow", 2), ("--all", 3), ("--all -m exhaustive", 1), ("--product", 6)]
)
def test_the_options_choose_among_the_combinations_of_parameters(tmp_path, options, count):
    (tmp_path / "test_all.py").write_text(COMBINATIONS)
    arguments = "-p", "tests.support.options", "--junitxml=report.1.xml", *options.split()
    run("-m", "pytest", *arguments, cwd=tmp_path, warnings_as="default")

    cases = [case.attrib["name"] for case in ET.parse(tmp_path / "report.1.xml").iter("testcase")]
    assert len(cases) == count
    if "exhaustive" not in options:
        for value in ("file", "server", "1", "2"):
            assert any(value in case for case in cases), value


@pytest.mark.parametrize(("options", "is_imported"), [("", False), ("--slow", True), ("test_slow.py", True)])
@pytest.mark.parametrize("marks", ["[pytest.mark.slow]", "[\n    pytest.mark.skip,\n    pytest.mark.slow,\n]"])
def test_the_quick_cases_import_no_slow_file(tmp_path, marks, options, is_imported):
    (tmp_path / "test_slow.py").write_text(f"import pytest\npytestmark = {marks}\nopen('imported', 'x').close()")
    run("-m", "pytest", "-p", "tests.support.options", *options.split(), cwd=tmp_path, warnings_as="default")

    assert (tmp_path / "imported").exists() == is_imported


REPEATS = """
from pytest import mark, param

@mark.exhaustive
@mark.parametrize("size", [*range(200), param("server", marks=mark.postgresql)])
def test_put(size): pass
"""


def run_suite(folder, report, *options):
    """Run the tests in a folder, and return the cases in their report."""
    run(
        "-m",
        "pytest",
        "-p",
        "tests.support.options",
        f"--junitxml={report}",
        *options,
        cwd=folder,
        warnings_as="default",
    )
    return {case.attrib["name"] for case in ET.parse(folder / report).iter("testcase")}


def test_a_sample_has_each_database_and_a_quarter_of_the_repeats_by_its_seed(tmp_path):
    (tmp_path / "test_all.py").write_text(REPEATS)
    (tmp_path / "test_generated.py").write_text(REPEATS.replace("test_put", "test_random"))
    first, again, other = (run_suite(tmp_path, "report.1.xml", "--sample", f"--seed={seed}") for seed in (1, 1, 2))

    assert first == again
    assert first != other
    for cases in (first, other):
        assert "test_put[server]" in cases
        assert 30 < sum(case.startswith("test_put") for case in cases) < 70
        assert sum(case.startswith("test_random") for case in cases) == 201


MENDED_BY_A_FILE = """
from pathlib import Path
from pytest import mark

@mark.parametrize("size", [1, 2])
def test_put(size):
    assert size == 1 or Path("mended").exists()
"""


def test_the_reports_fail_for_one_failed_case_until_it_is_repeated_with_success(tmp_path, capsys):
    (tmp_path / "test_all.py").write_text(MENDED_BY_A_FILE)
    functions = ["test_all::test_put"]
    run_suite(tmp_path, "mariadb.1.xml")
    assert ci_reports.check(functions, tmp_path) == 1
    assert "The latest result is a failure: test_all::test_put[2] in mariadb" in capsys.readouterr().out

    (tmp_path / "mended").touch()
    run_suite(tmp_path, "mysql.2.xml")
    assert ci_reports.check(functions, tmp_path) == 1, "a success on another server makes up for nothing"

    assert run_suite(tmp_path, "mariadb.3.xml", f"--failed-in={tmp_path}/mariadb") == {"test_put[2]"}
    assert ci_reports.check(functions, tmp_path) == 0


def test_a_module_that_could_not_be_imported_is_repeated_whole(tmp_path):
    (tmp_path / "test_all.py").write_text("import missing")
    run_suite(tmp_path, "rest.1.xml")
    assert ci_reports.check([], tmp_path) == 1

    (tmp_path / "test_all.py").write_text("def test_put(): pass")
    assert run_suite(tmp_path, "rest.2.xml", f"--failed-in={tmp_path}/rest") == {"test_put"}
    assert ci_reports.check([], tmp_path) == 0


def test_each_file_that_a_sample_keeps_whole_exists():
    assert [pattern for pattern in covering.WHOLE if not any(ci_reports.TESTS.rglob(pattern))] == []


def test_each_dear_test_exists():
    functions = set(ci_reports.defined(ci_reports.TESTS))
    for listed in plugin.DEAR:
        path, _, name = listed.partition("::")
        assert (ci_reports.TESTS / path).exists(), listed
        module = path.removesuffix(".py").replace("/", ".")
        assert not name or f"tests.{module}::{name}" in functions, listed
