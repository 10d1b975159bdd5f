"""Hides passwords in messages."""

import re

from sqlalchemy import URL


def without_passwords(url: URL) -> str:
    """Return a URL for messages. Passwords are hidden, also those in parameters."""
    hidden = {name: "..." for name in url.query if re.search("password|pwd|secret|token|dsn|conninfo", name.lower())}
    return url.update_query_dict(hidden).render_as_string(hide_password=True)


def hide_passwords(text: str) -> str:
    """Return a message without the passwords of the URLs and connection strings that it quotes."""
    text = re.sub(r"(:/+[^\s:/]*:)\S+@", r"\1***@", text)
    return re.sub(r"(?i)((?:password|pwd)=)(?!\.\.\.)('[^']*'|\S+)", r"\1...", text)
