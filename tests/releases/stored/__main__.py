"""Write or read stores with the imported qstore: `python -m tests.releases.stored write|read PART SERVER`.

The stores, `written.json` and `results.json` are in the working directory.
"""

import gc
import json
import sys
from pathlib import Path
from traceback import format_exc

import qstore
from qstore import migrate
from tests.releases.in_process import imported_site, succeed
from tests.releases.stored.cases import Cases, FeatureCases, application_class
from tests.releases.stored.ways import WAYS, Way


def write(ways: list[Way], directory: Path, server: str) -> None:
    """Fill stores in each way that this release offers."""
    written = {}
    for way in ways:
        if way.method == "branch" and not hasattr(migrate, "version_location"):
            continue
        if way.feature and not hasattr(qstore, "Tasks"):
            continue
        application = application_class(way).new(way, directory, server)
        application.start()
        stored = application.fill()
        if way.method == "export":
            succeed("export", application.place(), str(application.directory / "export.jsonl"), "--json")
        if way.feature:
            succeed("export", application.place(), str(application.directory / "export.jsonl.gz"), "--json")
        written[way.name] = {"name": application.database, "stored": stored, "rows": application.rows()}
        application.close()
    (directory / "written.json").write_text(json.dumps(written))


def read(ways: list[Way], directory: Path, server: str) -> None:
    """Run the cases. The result of each one is its traceback, or None."""
    written = json.loads((directory / "written.json").read_text())
    results: dict[str, str | None] = {}
    for way in (way for way in ways if way.name in written):
        cases = (FeatureCases if way.feature else Cases)(way, directory, server, written[way.name])
        for name, case in cases.all().items():
            results[f"{way.name}: {name}"] = None
            try:
                with cases.closing:
                    case()
            except Exception:  # noqa: BLE001  the test reports it, after the other cases have run
                results[f"{way.name}: {name}"] = format_exc(limit=-3, chain=False)
    (directory / "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    gc.set_threshold(50_000)  # as in the process of the tests
    imported_site()
    half, part, server = sys.argv[1:]
    {"write": write, "read": read}[half]([way for way in WAYS if way.part == part], Path.cwd(), server)
