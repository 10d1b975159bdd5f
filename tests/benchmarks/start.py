"""The time from the start of Python until a program has mounted the stores, has sent a call, or runs its first task.

Each measurement is a new process with compiled modules, on SQLite.
"""

import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import qstore
from tests.benchmarks.lines import Line, slower
from tests.benchmarks.measuring import Scale

__all__ = ["lines"]

REPORT = "import sys; print(len(sys.modules), sum(name.startswith('qstore') for name in list(sys.modules)), flush=True)"

BASE = """
import pydantic.main
from sqlalchemy.orm import DeclarativeBase

class Base(DeclarativeBase):
    pass
"""

SHOP = f"""{BASE}
import qstore
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

engine = create_engine("sqlite:///shop.sqlite")
tasks = qstore.Tasks(Base)

@tasks.task
def report() -> None:
    {REPORT}

def worker():
    return tasks.worker(sessionmaker(engine))
"""

BASELINE = "SQLAlchemy and pydantic"
PROGRAMS = {
    BASELINE: ["-c", f"{BASE}{REPORT}"],
    "import qstore, and mount": ["-c", f"{BASE}import qstore; qstore.mount(Base); {REPORT}"],
    "import qstore, Tasks, and a send": ["-c", f"import shop; shop.report.send(shop.engine); {REPORT}"],
    "qstore work, until its first task": ["-m", "qstore", "work", "shop:worker"],
}
"""The arguments of Python. Each program prints one line when it is done. The worker runs the call of the send."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Run the programs in turns. The first round compiles the modules, and is not counted."""
    (directory / "shop.py").write_text(SHOP, encoding="utf-8")
    _run(["-c", f"import shop; shop.Base.metadata.create_all(shop.engine); {REPORT}"], directory)
    times: dict[str, list[float]] = defaultdict(list)
    notes = {}
    for is_counted in (False, *[True] * scale.of(9, 1)):
        for name, arguments in PROGRAMS.items():
            microseconds, notes[name] = _run(arguments, directory)
            if is_counted:
                times[name].append(microseconds)
    for name in [*PROGRAMS][1:]:
        yield slower(name, times, name, BASELINE, note=notes[name])


def _run(arguments: list[str], directory: Path) -> tuple[float, str]:
    """Return the microseconds until a program prints its line, and how many modules it has loaded by then."""
    environment = os.environ | {"PYTHONPATH": str(Path(qstore.__file__).parents[1]), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, *arguments]
    began = time.perf_counter()
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        elapsed = time.perf_counter() - began
        process.terminate()
        _, errors = process.communicate()
    if not line:
        raise RuntimeError(f"expected a line from the program, found that it has ended:\n{errors}")
    modules, ours = line.split()
    return elapsed * 1e6, f"{modules} modules, {ours} of them from qstore"
