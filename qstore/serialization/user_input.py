"""Parses JSON that a person has typed, in a shell or in a form."""

import json
from typing import Any

from qstore.errors import InvalidInput

ADVICE = {"Extra data": ". Pass one value for each call", "Expecting value": '. Put text in double quotes: "yes"'}


def parse_json(field: str, text: str) -> Any:
    """Parse one JSON value. InvalidInput if the text is something else."""
    text = text.lstrip("\ufeff").rstrip("\x1a")
    try:
        return json.loads(text)
    except RecursionError as error:
        raise InvalidInput(field, "expected JSON, found a value that is nested too deeply") from error
    except json.JSONDecodeError as error:
        if not text.strip():
            raise InvalidInput(field, "expected JSON, found nothing") from error
        raise InvalidInput(field, f"expected JSON: {error}{ADVICE.get(error.msg, '')}") from error
    except ValueError as error:
        raise InvalidInput(field, "expected JSON, found a number with thousands of digits. Pass it as text") from error
