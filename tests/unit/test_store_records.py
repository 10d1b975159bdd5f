"""Code that works with any store asks the store's record, and does not compare names."""

import re
from pathlib import Path

import qstore
from qstore.cli import migrate, queue_options
from qstore.formats import ALL_FORMATS, FORMATS
from qstore.stores import ALL_STORES, QUEUES, STORES


def test_few_lines_outside_the_stores_have_the_name_of_a_store() -> None:
    package = Path(qstore.__file__).parent
    exempt = (*STORES, "formats", "stores.py", "contrib")  # the back ends use only the localkv, and have that argument
    lines = [
        f"{path.relative_to(package)}: {line.strip()}"
        for path in package.rglob("*.py")
        if path.relative_to(package).parts[0] not in exempt
        for line in path.read_text(encoding="utf-8").splitlines()
        if re.search(f'"({"|".join(STORES)})"', line)
    ]
    assert len(lines) <= 10, "\n".join(lines)


def test_the_records_agree_with_the_formats_the_mapped_classes_and_the_commands() -> None:
    assert list(STORES) == list(FORMATS)
    assert list(ALL_STORES) == list(ALL_FORMATS) == list(migrate.Store)
    assert list(QUEUES) == list(queue_options.QueueKind)
    for store in ALL_STORES.values():
        assert [column.name for column in store.mapped[-1].__mapper__.primary_key] == [store.key]
