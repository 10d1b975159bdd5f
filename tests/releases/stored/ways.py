"""The ways in which an application can create and use its stores."""

from __future__ import annotations

from dataclasses import dataclass

STORES = ("transport", "localkv", "localqueue")


@dataclass(frozen=True)
class Way:
    """How an application creates and uses its stores."""

    database: str
    method: str
    prefix: str = "qstore_"
    schema: str | None = None
    stores: tuple[str, ...] = STORES

    @property
    def name(self) -> str:
        details = [f"schema {self.schema}"] if self.schema else [] if self.stores == STORES else self.stores
        return ", ".join([self.database, self.method, *details])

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
]
