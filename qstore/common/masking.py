"""The names that suggest a secret, and the secrets that a URL shows by its form: its login and such parameters."""

import re

MASK = "********"

_SECRET_NAME = re.compile(
    r"""
    pass_?(word|wd|phrase|code) | secret(?!ar) | token(?!i[sz]) | authorization | cookie | credential | signature
    | (api|access|private|signing|encryption|session)_?key | session_?id
    | (^|_)(auth|bearer|dsn|jwt|otp|pass|pwd)(_|$)
    """,
    re.VERBOSE,
)

_BETWEEN_WORDS = re.compile(r"[\W_]+|(?<=[a-z0-9])(?=[A-Z])")

_LOGIN = re.compile(r"""://[^\s"'<>/?#]+@""")
_PARAMETER = re.compile(r"""(?:[?&;#]|^(?=\S*&))(?P<name>[^\s"'<>/?&;#=]++)=""")
"""HTML writes `&amp;`, so a semicolon can precede a parameter too. The body of a form begins with a parameter."""
_VALUE = re.compile(r"""[^\s"'<>&#]+""")


def is_secret(name: str) -> bool:
    """Whether a name such as `reset_token`, `apiKey` or `X-Api-Key` suggests a secret."""
    return _SECRET_NAME.search(_BETWEEN_WORDS.sub("_", name).lower()) is not None


def without_url_secrets(text: str) -> str:
    """Mask the login of each URL in a text, and the value of each parameter with a secret's name."""
    text = _LOGIN.sub(f"://{MASK}@", text)
    parts = []
    position = 0
    for parameter in _PARAMETER.finditer(text):  # the value of another parameter can be a URL itself
        if parameter.start() < position or not is_secret(parameter["name"]):
            continue
        if value := _VALUE.match(text, parameter.end()):
            parts += [text[position : value.start()], MASK]
            position = value.end()
    return "".join(parts) + text[position:]
