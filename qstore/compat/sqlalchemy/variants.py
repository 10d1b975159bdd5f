"""The variants of a column's type."""

from collections.abc import Mapping
from typing import Any

from sqlalchemy.types import TypeEngine


def variants_of(column_type: TypeEngine[Any]) -> Mapping[str, TypeEngine[Any]]:
    """Return the variants of a type by the names of their dialects.

    No public attribute lists them, and `dialect_impl` returns only the type for one given dialect.
    """
    return column_type._variant_mapping


def set_variants(column_type: Any, variants: Mapping[str, TypeEngine[Any]]) -> None:
    """Replace the mapping that `variants_of` has returned. `with_variant` cannot add an unlisted variant."""
    column_type._variant_mapping = variants
