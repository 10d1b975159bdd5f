"""Fits the arguments of a call into one line of a list, for the commands and the dashboard."""

from collections.abc import Mapping

SHORTEST_CUT = 20
"""The characters that a value keeps in any case."""


def cut_to_fit(values: Mapping[str, str], width: int) -> dict[str, str]:
    """Cut the longest values until all fit into a width with their names. So no long value hides the next one."""
    room = width - sum(len(name) + len("= ") for name in values)
    most = width
    for position, length in enumerate(sorted(map(len, values.values()))):
        share = room // (len(values) - position)
        if length > share:
            most = max(share, SHORTEST_CUT)
            break
        room -= length
    return {name: text if len(text) <= most else f"{text[: most - 1]}…" for name, text in values.items()}
