"""Turns the bytes of a file or of stdin into text."""

from qstore.errors import InvalidInput


def decode_text(field: str, data: bytes, source: str, *, first_line: int = 1) -> str:
    """Decode UTF-8, and drop its byte order mark. InvalidInput for other bytes.

    The error names the `source`, and the line in it. `first_line`: the number of the line at which `data` begins.
    """
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        byte = error.object[error.start]
        line = first_line + error.object.count(b"\n", 0, error.start)
        raise InvalidInput(
            field,
            f"expected text in UTF-8, found the byte {byte:#04x} in line {line:,} of {source}. Save it as UTF-8, or"
            " unpack it if it is an archive",
        ) from error
