"""Make stored text safe to show in terminals, logs and charts."""

_CONTROLS = (*range(32), *range(127, 160))
_SEPARATORS_AND_DIRECTIONS = (*range(0x2028, 0x202F), *range(0x2066, 0x206A))
_SURROGATES = range(0xD800, 0xE000)

_ESCAPES = {code: repr(chr(code))[1:-1] for code in (*_CONTROLS, *_SEPARATORS_AND_DIRECTIONS, *_SURROGATES)}


def escape(text: str) -> str:
    """Escape control characters, so that a text stays in its line and cannot control the terminal."""
    return text if text.isprintable() else text.translate(_ESCAPES)
