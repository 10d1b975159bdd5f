"""The ways in which an application can create and use its stores."""

from dataclasses import dataclass

STORES = ("transport", "localkv", "localqueue")

FIRST_STORED_BY = {"calls": "392be8a", "workflows": "6306b6ba", "undos": "9a989ddf", "pauses": "90a8251e"}
"""The features that have cases of their own, each with the release that has added it."""


@dataclass(frozen=True)
class Way:
    """How an application creates and uses its stores."""

    database: str
    method: str
    prefix: str = "qstore_"
    schema: str | None = None
    stores: tuple[str, ...] = STORES
    feature: str | None = None
    """The features that it uses from `features.py`, `calls.py`, `workflows.py`, `undos.py` and `pauses.py`."""
    kv_format: str = "localkv.v1"

    @property
    def name(self) -> str:
        details = [f"schema {self.schema}"] if self.schema else [] if self.stores == STORES else self.stores
        feature = [self.feature, self.kv_format] if self.feature else []
        return ", ".join([self.database, self.method, *details, *feature])

    @property
    def part(self) -> str:
        """The case of the test that includes this way."""
        return f"{self.database} {self.feature}" if self.feature in FIRST_STORED_BY else self.database

    @property
    def is_mounted(self) -> bool:
        return self.method in MOUNTED


MOUNTED = ("runner", "create_all", "autogenerate", "branch")
WAYS = [
    Way("files", "open"),
    Way("files", "alembic command"),
    Way("files", "export"),
    Way("turso", "open"),
    *(Way("sqlite", method) for method in MOUNTED),
    Way("postgresql", "open"),
    Way("postgresql", "engine without naming", stores=("transport",)),
    Way("postgresql", "engine without naming", stores=("localkv",)),
    *(Way("postgresql", method) for method in MOUNTED),
    Way("postgresql", "runner", prefix="jobs_", schema="work"),
    Way("files", "open", feature="named queues", kv_format="localkv.v2"),
    Way("sqlite", "autogenerate", feature="tasks"),
    Way("postgresql", "open", feature="named queues"),
    Way("postgresql", "create_all", feature="tasks", kv_format="localkv.v2"),
    Way("sqlite", "autogenerate", feature="calls"),
    Way("postgresql", "create_all", feature="calls", kv_format="localkv.v2"),
    Way("sqlite", "autogenerate", feature="workflows", kv_format="localkv.v2"),
    Way("postgresql", "create_all", feature="workflows"),
    Way("sqlite", "autogenerate", feature="undos"),
    Way("postgresql", "create_all", feature="undos", kv_format="localkv.v2"),
    Way("sqlite", "create_all", feature="pauses", kv_format="localkv.v2"),
    Way("postgresql", "autogenerate", feature="pauses"),
]
