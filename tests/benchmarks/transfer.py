"""The processor time of an import, compared with the export of the same rows."""

import time
from collections.abc import Iterator
from pathlib import Path

from qstore.transfer import export, import_
from tests.benchmarks.filling import filled_kv, filled_queue, filled_transport
from tests.benchmarks.lines import Line, at_most, slower
from tests.benchmarks.measuring import Scale, short

__all__ = ["lines"]


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Export each store and import it again, in several rounds."""
    rows = scale.of(100_000, 10_000)
    sources = (
        filled_transport(directory / "transport.sqlite", messages=rows, groups=rows // 10),
        filled_kv(directory / "localkv.sqlite", keys=rows),
        filled_queue(directory / "localqueue.sqlite", due=rows),
    )
    for source in sources:
        figures: dict[str, list[float]] = {"export": [], "import": []}
        for number in range(5):
            file = directory / f"{source.stem}.jsonl"
            began = time.process_time()
            export(source, file, overwrite=True)
            exported = time.process_time()
            import_(file, directory / f"{source.stem}{number}.sqlite")
            figures["import"].append((time.process_time() - exported) * 1e6)
            figures["export"].append((exported - began) * 1e6)
        yield slower(f"import of the {source.stem}, {short(rows)} rows", figures, "import", "export", at_most(3))
