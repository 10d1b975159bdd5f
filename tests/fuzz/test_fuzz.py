"""Random changes of files, rows and texts are accepted or refused by name, and never crash the process."""

from pathlib import Path

import pytest

from tests.fuzz.mutations import mutate
from tests.fuzz.targets import TARGETS
from tests.support.histories import chosen, replayable

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("target", TARGETS)
def test_invalid_input_is_accepted_or_refused_by_name_and_changes_no_file(target: str, tmp_path: Path) -> None:
    inputs = TARGETS[target].seeds(tmp_path)
    for seed in chosen(25):
        with replayable(seed, []) as random:
            TARGETS[target].run(mutate(random.choice(inputs), random.choice(inputs), random), tmp_path)
