"""Observe the imported qstore: `python -m tests.releases.programs RELEASE_SITE FILE [FILE_OF_THE_RELEASE]`.

A release is observed first. Its file says which names and command lines the checkout must have.
"""

from __future__ import annotations

import gc
import json
import shlex
import sys
import warnings
from functools import partial
from pathlib import Path
from typing import Any

from tests.releases.in_process import error_of, imported_site
from tests.releases.programs.calls import calls
from tests.releases.programs.examples import examples
from tests.releases.programs.flags import command_lines, parse, program
from tests.releases.programs.names import names
from tests.releases.programs.results import results


def observe(release_site: Path, release: dict[str, Any] | None) -> dict[str, Any]:
    """`release`: what was observed with the release, or None if the imported qstore is the release."""
    site, root = imported_site(), program()
    release = release or {"names": names(site, {}), "lines": list(command_lines(root))}
    flags = {shlex.join(["qstore", *each[0], *each[1]]): partial(parse, root, *each) for each in release["lines"]}
    return {
        "names": names(site, release["names"]),
        "lines": release["lines"],
        "calls": calls(release["names"]),
        "flags": {line: error_of(function) for line, function in flags.items()},
        "results": results(release["names"]),
        "examples": examples(release_site / "source"),
    }


if __name__ == "__main__":
    gc.set_threshold(50_000)  # as in the process of the tests
    warnings.simplefilter("ignore")  # an old name may warn that it is deprecated
    release_site, file, *earlier = map(Path, sys.argv[1:])
    file.write_text(json.dumps(observe(release_site, json.loads(earlier[0].read_text()) if earlier else None)))
