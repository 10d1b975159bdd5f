"""Programs that were written for a release work with the checkout.

The release itself says what must hold: both versions run the code in `programs/`. Additions are always fine.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.releases.programs.compare import compare
from tests.releases.versions import run_with

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CORRECTED = {
    r"02f065f results: qstore doctor data --json: exit code 0": "It was silent about a blocked group",
    r"02f065f results: paths: TransportRepository.open\('jobs'\)": "The other stores could not share this path",
    r"02f065f results: paths: .*'jobs\.v2'": "11ec57e creates a file, and an existing directory still opens",
    r"02f065f results: .*a value for transport:(stores\.)?oldest": "It was not the age of a message",
    r"02f065f results: .*(state (= )?'|states\.)(lapsed|parked)": "11ec57e has renamed the state",
}
"""Results of a release that need not hold: a regular expression for the line of the failure, and the reason."""


def test_names_calls_flags_results_and_examples_of_a_release_still_work(
    release: str, release_site: Path, checkout_site: Path, tmp_path: Path
) -> None:
    for module in ("pandas", "matplotlib", "fastapi", "dogpile.cache", "flask_caching", "limits", "socketio"):
        pytest.importorskip(module, reason="the examples need the extra test-all")
    before, now = tmp_path / "release.json", tmp_path / "checkout.json"
    run_with(release_site, "tests.releases.programs", release_site, before, cwd=tmp_path)
    run_with(checkout_site, "tests.releases.programs", release_site, now, before, cwd=tmp_path)
    compared = list(compare(json.loads(before.read_text()), json.loads(now.read_text())))
    assert {subject.partition(":")[0] for subject, _ in compared} == {"names", "calls", "flags", "results", "examples"}
    failures = [f"{release} {subject}: {failure:.300}" for subject, failure in compared if failure is not None]
    broken = [line for line in failures if not any(re.search(pattern, line) for pattern in CORRECTED)]
    assert not broken, "\n".join(broken)
