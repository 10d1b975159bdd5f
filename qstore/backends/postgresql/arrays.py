"""Arrays of text for pg8000, which leaves `null` and `Null` unquoted, so that the server reads them as SQL NULL."""

from typing import Any


def with_quoted_arrays(binds: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters of a statement, with an array literal in place of each list of texts."""
    return {name: _literal(value) if _is_text_array(value) else value for name, value in binds.items()}


def _is_text_array(value: object) -> bool:
    return isinstance(value, list) and any(isinstance(element, str) for element in value)


def _literal(texts: list[str | None]) -> str:
    elements = ["NULL" if text is None else _quoted(text) for text in texts]
    return "{" + ",".join(elements) + "}"


def _quoted(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
