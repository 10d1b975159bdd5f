"""Converts values to JSON for the stores, and decodes them. A value arrives as it was sent, or is refused."""

from qstore.serialization.decoding import as_text, decode, decode_json
from qstore.serialization.models import dump_model, dump_typed
from qstore.serialization.plain import check_size, dump_json

__all__ = ["as_text", "check_size", "decode", "decode_json", "dump_json", "dump_model", "dump_typed"]
