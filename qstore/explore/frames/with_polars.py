"""Create data frames of polars."""

import json
from collections.abc import Sequence
from typing import Any

import polars as pl

from qstore.explore.rows.columns import Column, Kind

TYPES: dict[Kind, Any] = {
    "integer": pl.Int64,
    "number": pl.Float64,
    "truth": pl.Boolean,
    "bytes": pl.Binary,
    "instant": pl.Datetime("us", "UTC"),
    "duration": pl.Duration("us"),
    "texts": pl.List(pl.String),
    "handled": pl.List(
        pl.Struct({"queue": pl.String, "id": pl.Int64, "kind": pl.String, "started_at": pl.Datetime("us", "UTC")})
    ),
}
"""All other columns are text. A column with values of different types contains their JSON."""


def frame(columns: Sequence[Column], values: Sequence[Sequence[Any]]) -> pl.DataFrame:
    """Create a data frame."""
    return pl.DataFrame([_series(column, column_values) for column, column_values in zip(columns, values, strict=True)])


def joined(frames: Sequence[pl.DataFrame]) -> pl.DataFrame:
    """Concatenate data frames with the same columns."""
    return pl.concat(frames)


def _series(column: Column, values: Sequence[Any]) -> pl.Series:
    if column.kind == "value":
        values = [None if value is None else json.dumps(value, ensure_ascii=False) for value in values]
    if column.kind in ("instant", "duration"):
        return pl.Series(column.name, values, pl.Int64).cast(TYPES[column.kind])
    return pl.Series(column.name, values, TYPES.get(column.kind, pl.String))
