"""A worker copies the collections that its threads share with `list`.

Without the GIL, `list` locks a set or a dict while it copies, but `tuple` does not, and can raise RuntimeError.
"""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]

COPY_WITH_TUPLE = re.compile(r"\bin tuple\(|\btuple\(\w+(\.\w+)+(\(\))?\)")
"""Matches a loop over `tuple(…)`, and the copy of an attribute, as in `tuple(self.placeholders.values())`."""


def test_a_worker_copies_no_shared_collection_with_tuple():
    paths = [*ROOT.glob("qstore/worker/**/*.py"), ROOT / "qstore/tasks/running/early_polls.py"]
    found = [
        f"{path.relative_to(ROOT)}:{number}"
        for path in paths
        for number, line in enumerate(path.read_text("utf-8").splitlines(), start=1)
        if COPY_WITH_TUPLE.search(line)
    ]
    assert not found, "Copy with `list` in these lines:\n" + "\n".join(found)
