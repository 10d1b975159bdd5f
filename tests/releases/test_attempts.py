"""An application observes the same with the checkout as with the latest release, however an attempt ends.

Both versions run the scenarios in `attempts/`. A scenario can only use what the latest release has.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from difflib import unified_diff
from pathlib import Path

import pytest
from sqlalchemy import Engine

from tests.releases.attempts.scenarios import SCENARIOS
from tests.releases.versions import RELEASES, run_with
from tests.support.databases import empty_database
from tests.support.marks import POSTGRESQL, exhaustive

pytestmark = pytest.mark.slow


Traces = dict[str, list[str]]
"""The lines of each scenario."""


def outcomes(lines: list[str]) -> list[str]:
    events = [line.split()[1] for line in lines if line.startswith("on_event:")]
    return [name for name in events if name != "started"]


def differences(before: Traces, now: Traces) -> Iterator[str]:
    for name, lines in before.items():
        yield from unified_diff(lines, now[name], f"release: {name}", f"checkout: {name}", lineterm="")


@pytest.mark.exhaustive_if(dialect="sqlite", mode="sync")
@pytest.mark.exhaustive_if(dialect="postgresql", mode="async")
@pytest.mark.parametrize("set_up", ["hooks", exhaustive("plain")])
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("dialect", ["sqlite", POSTGRESQL])
@pytest.mark.parametrize("release", RELEASES[-1:], indirect=True)
def test_sessions_hooks_context_statements_and_log_are_those_of_the_latest_release(
    release_site: Path, checkout_site: Path, dialect: str, mode: str, set_up: str, tmp_path: Path
) -> None:
    def observe(site: Path, engine: Engine) -> Traces:
        url = engine.url.render_as_string(hide_password=False)
        output = tmp_path / f"{site.name}.json"
        run_with(site, "tests.releases.attempts", mode, set_up, url, output, cwd=tmp_path)
        traces: Traces = json.loads(output.read_text())
        return traces

    with (
        empty_database(dialect, tmp_path / "release.sqlite") as first,
        empty_database(dialect, tmp_path / "checkout.sqlite") as second,
        ThreadPoolExecutor() as pool,
    ):
        before, now = pool.map(observe, [release_site, checkout_site], [first, second])

    if set_up == "hooks":
        expected = {name: scenario.outcomes for name, scenario in SCENARIOS.items()}
        assert {name: outcomes(lines) for name, lines in before.items()} == expected
    changed = list(differences(before, now))
    assert not changed, "\n".join(changed)
