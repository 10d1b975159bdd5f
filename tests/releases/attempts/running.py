"""Runs the scenarios in one set-up of the application."""

from __future__ import annotations

import asyncio
import faulthandler
import json
import logging
from pathlib import Path

from sqlalchemy import create_engine

from tests.releases.attempts.application import Application
from tests.releases.attempts.clock import EventLoop
from tests.releases.attempts.observers import Log, Trace
from tests.releases.attempts.scenarios import SCENARIOS
from tests.releases.in_process import imported_site

LONGEST_SCENARIO = 60
"""Seconds after which a scenario hangs. The process then prints the stacks of its threads, and exits."""


def run_all(url: str, output: Path, *, is_async: bool, has_hooks: bool) -> None:
    """Write the trace of each scenario as JSON."""
    imported_site()
    engine = create_engine(url)
    if engine.name == "sqlite":
        with engine.connect() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")  # a hook can read while a task writes
    trace = Trace()
    logging.getLogger("qstore").setLevel(logging.DEBUG)
    logging.getLogger("qstore").addHandler(Log(trace))
    traces: dict[str, list[str]] = {}
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        app = Application(engine, trace, runner, is_async=is_async, has_hooks=has_hooks)
        for name, scenario in SCENARIOS.items():
            if has_hooks or not scenario.needs_hooks:
                faulthandler.dump_traceback_later(LONGEST_SCENARIO, exit=True)
                traces[name] = app.observe(scenario.run)
        app.close()
    engine.dispose()
    output.write_text(json.dumps(traces, indent=1))
