"""Runs the code in a release's README, its notebook and its example application with the imported qstore.

`python -m tests.releases.examples SOURCE FILE` writes the error of each example, or null, into a JSON file.
"""

import asyncio
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from importlib.resources import files
from pathlib import Path

import alembic.config

from tests.releases.in_process import command_line, error_of, imported_site, new_directory


def readme_steps(source: Path) -> Iterator[tuple[str, Callable[[], object]]]:
    def command(line: str) -> None:
        code, _, errors = command_line(shlex.split(line, comments=True)[1:])
        if code == 2:
            raise RuntimeError(errors)

    def run_alembic(line: str) -> None:
        Path("alembic.ini").write_text(
            f"[alembic]\nscript_location = {files('qstore.migrations')}\npath_separator = os"
        )
        alembic.config.main(["--raiseerr", *shlex.split(line)[1:]])

    def create_tables() -> None:
        shop = import_module("shop")
        if Path("jobs.py").exists():  # it mounts the queue of its tasks
            import_module("jobs")
        shop.Base.metadata.create_all(shop.SessionLocal.kw["bind"])

    text = (source / "README.md").read_text(encoding="utf-8")
    for block in re.finditer(r'^```(python|sh)(?: title="(.+?)")?\n(.*?)^```', text, re.MULTILINE | re.DOTALL):
        where = f"README.md, line {text.count(chr(10), 0, block.start()) + 1}"
        language, file, code = block.groups()
        if file:
            yield where, partial(save, Path(file), code)
        elif language == "python":
            yield where, partial(run_code, code)
        else:
            for line in code.splitlines():
                if line.startswith("qstore ") and not line.startswith(("qstore work", "qstore demo", "qstore web")):
                    yield f"{where}, {line}", partial(command, line)
                elif line == "alembic upgrade head":  # the reader's own environment of Alembic
                    yield f"{where}, {line}", create_tables
                elif line.startswith(".venv/bin/alembic "):
                    yield f"{where}, {line}", partial(run_alembic, line)


def save(file: Path, code: str) -> None:
    file.parent.mkdir(exist_ok=True)  # the reader has run `alembic init`
    file.write_text(code, encoding="utf-8")


def run_code(code: str) -> None:
    """Run code as a module, so that SQLAlchemy and pydantic can resolve its annotations."""
    module = sys.modules["example"] = type(sys)("example")
    exec(compile(code, "example", "exec", dont_inherit=True), vars(module))


def notebook_steps(source: Path) -> Iterator[tuple[str, Callable[[], object]]]:
    cells = json.loads((source / "examples" / "explore.ipynb").read_text(encoding="utf-8"))["cells"]
    code = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    yield "examples/explore.ipynb", partial(run_code, code)


def shop_steps(source: Path) -> Iterator[tuple[str, Callable[[], object]]]:
    def run() -> None:
        import_module("shop.migrate").main()
        api, async_api, worker = (import_module(f"shop.{name}") for name in ("api", "async_api", "worker"))
        order = import_module("shop.answers").NewOrder(customer="ada", cents=40)

        async def place_order() -> None:
            await async_api.place_order(order, "second")
            await import_module("shop.database").async_engine.dispose()

        api.place_order(order, "first")
        asyncio.run(place_order())
        for _ in range(2):
            worker.worker.drain()
        assert all(api.show_order(id).charged for id in ("first", "second")), "an order was not charged"

    shutil.copytree(source / "examples" / "orders", ".", dirs_exist_ok=True)
    yield "examples/orders", run


def examples(source: Path) -> dict[str, str | None]:
    errors = {}
    for steps in (readme_steps, notebook_steps, shop_steps):
        with new_directory():
            sys.path.insert(0, os.getcwd())
            for name, step in steps(source):
                errors[name] = error_of(step)
            sys.path.pop(0)
            sys.modules.pop("shop", None)
    return errors


if __name__ == "__main__":
    imported_site()
    source, file = map(Path, sys.argv[1:])
    file.write_text(json.dumps(examples(source)))
