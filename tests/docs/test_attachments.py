"""The table "What qstore attaches" names the listeners and threads of a real process."""

import json
import re
import subprocess
import sys

import pytest

from tests.support.conditions import PATIENCE
from tests.support.databases import empty_database
from tests.support.manual import DOCS, ROOT, text_of
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

OTHER_DATABASES = {"sqlite": ("On a server", "On MySQL"), "postgresql": ("On MySQL",), "mysql": ()}
"""How the sentences begin that do not apply to a database."""


def table_rows():
    section = text_of(DOCS / "resources.md").split("## What qstore attaches")[1]
    return re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", section, re.MULTILINE)[1:]


def names_in(cell, skipped_beginnings):
    names: set[str] = set()
    for sentence in cell.split(". "):
        if not sentence.startswith(skipped_beginnings):
            names.update(name.strip("`") for name in re.findall(r"`.+?`|unnamed", sentence))
    return names


@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_the_table_names_the_listeners_and_threads_of_a_new_process(database, tmp_path):
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        command = [sys.executable, "-m", "tests.docs.attachments", engine.url.render_as_string(hide_password=False)]
        found = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=PATIENCE))

    rows = table_rows()
    assert list(found) == [feature for feature, _, _ in rows]
    skipped = OTHER_DATABASES[database]
    for feature, listeners, threads in rows:
        assert set(found[feature]["listeners"]) == names_in(listeners, skipped), feature
        required = names_in(threads, (*skipped, "If needed"))
        allowed = names_in(threads, skipped)
        assert required <= set(found[feature]["threads"]) <= allowed, feature
