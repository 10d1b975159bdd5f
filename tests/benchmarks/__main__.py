"""Measures the cost of the stores. Each figure is compared with a baseline from the same run.

The exit code is 1 for a regression: a line marked * misses a limit that does not depend on the machine. The other
bounds are goals. A result is doubtful if it is within its bound in some rounds and not in others.
"""

import argparse
import gc
import json
import os
import platform
import sqlite3
import sys
import time
import traceback
from collections.abc import Sequence
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.benchmarks.lines import HEADING, Line, as_json, at_most, missing, shown
from tests.benchmarks.measuring import Scale

SECTIONS = {
    "tasks": "tasks against other task queues",
    "light_load": "20 tasks a second against other task queues",
    "fleet": "the same load with 1, 4 and 16 workers",
    "limits": "a concurrency limit that is reached, against pgqueuer",
    "workflows": "workflows against other engines",
    "mounted": "the stores as the README sets them up, on each database",
    "parking": "steps, limits and calls with after=",
    "backlog": "the pace and the CPU time under a limit, with a long backlog",
    "waiting_calls": "an idle worker beside many waiting calls",
    "distance": "the pace with a database that is 2 ms away",
    "claim": "claims in a large store",
    "keys": "the localkv against diskcache, Django's database cache and Redis",
    "eviction": "the hits of a bounded cache against diskcache and Redis",
    "topics": "topics against Redis and plain NOTIFY",
    "batches": "batches and threads",
    "peers": "other packages",
    "postgres": "PostgreSQL",
    "mysql": "MySQL or MariaDB",
    "mysql_tasks": "tasks on MySQL or MariaDB against huey",
    "conversion": "a localkv to localkv.v2 and back",
}
"""The description of each section, by the name of the section's module."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the sections and print their results. Return 1 if a required limit is missed."""
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks", description=__doc__)
    named = ", ".join(f"{name} ({what})" for name, what in SECTIONS.items())
    parser.add_argument("section", nargs="*", metavar="SECTION", help=f"of {named}; without: all")
    parser.add_argument("--quick", action="store_true", help="smaller stores, fewer rounds: less exact figures")
    parser.add_argument("--json", metavar="FILE", type=Path, help="also write the results to this file")
    given = parser.parse_args(arguments)
    for unknown in sorted({*given.section} - {*SECTIONS}):
        parser.error(f"no section {unknown}: expected some of {', '.join(SECTIONS)}")
    print(_machine(), end="\n\n")
    print(HEADING)
    began = time.monotonic()
    lines = {section: _run(section, Scale(quick=given.quick)) for section in given.section or SECTIONS}
    if given.json is not None:
        sections = {name: [as_json(line) for line in found] for name, found in lines.items()}
        report = {"machine": _machine(), "quick": given.quick, "sections": sections}
        given.json.write_text(json.dumps(report, indent=1, ensure_ascii=False), encoding="utf-8")
    print(f"\n{time.monotonic() - began:.0f} s")
    short = [(section, line) for section, found in lines.items() for line in found if line.fails]
    for section, line in short:
        print(f"regression: {section}: {line.what}")
    return 1 if short else 0


def _run(section: str, scale: Scale) -> list[Line]:
    """Run a section, and print each result at once."""
    module = import_module(f"tests.benchmarks.{section}")
    print(f"\n{section}: {str(module.__doc__).strip().splitlines()[0]}", flush=True)
    gc.collect()
    gc.freeze()  # exclude the imported modules from garbage collection, which runs before each round
    if hasattr(os, "sync"):  # not on Windows
        os.sync()  # otherwise syncs would also wait for the files of the last section
    found: list[Line] = []
    began = time.monotonic()
    with TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        try:
            for line in module.lines(Path(directory), scale):
                print(shown(line), flush=True)
                found.append(line)
        except Exception as error:  # noqa: BLE001  the other sections are measured all the same
            traceback.print_exc()
            found.append(missing(f"{section} failed", "", f"{type(error).__name__}: {error}", at_most(0, must=True)))
            print(shown(found[-1]), flush=True)
    print(f"    {time.monotonic() - began:.1f} s", flush=True)
    return found


def _machine() -> str:
    return (
        f"{os.cpu_count()} cores, Python {platform.python_version()}, SQLite {sqlite3.sqlite_version},"
        f" SQLAlchemy {version('sqlalchemy')}"
    )


if __name__ == "__main__":
    sys.exit(main())
