"""Wording that the commands and the dashboard share."""


def counted(count: int, noun: str) -> str:
    """Format a number of things: `1 message`, `1,200 messages`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
