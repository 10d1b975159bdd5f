"""Charts of stores. They use the colour-blind safe palette of Okabe and Ito, with greys instead of black."""

from collections.abc import Mapping, Sequence
from typing import Any

import matplotlib.pyplot as plt
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from qstore.common.escaping import escape
from qstore.explore.rows.aggregates import EDGES
from qstore.explore.summary import Summary, size

COLOURS = {
    "ready": "#0072B2",
    "live": "#009E73",
    "in flight": "#E69F00",
    "delayed": "#CC79A7",
    "waiting": "#56B4E9",
    "expired": "#999999",
    "stuck": "#666666",
    "orphaned": "#D55E00",
    "dead": "#F0E442",
}
"""The colour of each state, in drawing order."""

_UNITS = (("GiB", 1024**3), ("MiB", 1024**2), ("KiB", 1024), ("bytes", 1))


def depth(summaries: Sequence[Summary], ax: Axes | None) -> Axes:
    """Draw a bar for each store with its number of rows, split by state."""
    ax = _axes(ax, 2 * len(summaries))
    _stacked(
        ax,
        [queue_summary.name for queue_summary in summaries],
        [queue_summary.states for queue_summary in summaries],
        height=0.45,
    )
    for position, summary in enumerate(summaries):
        ax.annotate(_bar_label(summary), (0, position - 0.28), va="bottom")
    ax.set_ylim(len(summaries) - 0.6, -0.7)
    ax.set_xlabel("rows")
    ax.set_title("Rows in each store, by state", loc="left")
    return ax


def groups(shown: Sequence[tuple[str, str, int]], total: int, ax: Axes | None) -> Axes:
    """Draw a bar for each of the groups with the most messages, split by the state of the messages."""
    ax = _axes(ax, len(shown))
    counts = [_states_in_group(state, count) for _, state, count in shown]
    # Only one message has the group's state, and its colour is invisible in a long bar.
    labels = [f"{count:,} ({state})" for _, state, count in shown]
    _stacked(ax, [_short(escape(name)) for name, _, _ in shown], counts, labels=labels)
    ax.set_xlabel("messages (state of the group)")
    scope = f"the {len(shown):,} largest of {total:,} groups" if total > len(shown) else "each group"
    ax.set_title(f"Messages in {scope}, by state", loc="left")
    return ax


def prefixes(start: str, shown: Sequence[Mapping[str, Any]], ax: Axes | None) -> Axes:
    """Draw a bar for each prefix with the size of its values, and name its numbers of keys. `start`: their parent."""
    ax = _axes(ax, len(shown))
    largest = max([record["size"] for record in shown], default=0)
    unit, bytes_per_unit = next((unit for unit in _UNITS if largest >= unit[1]), _UNITS[-1])
    lengths = [record["size"] / bytes_per_unit for record in shown]
    positions = range(len(shown))
    ax.barh(positions, lengths, color=COLOURS["ready"])
    for position, length, record in zip(positions, lengths, shown, strict=True):
        ax.annotate(_prefix_label(record), (length, position), xytext=(4, 0), textcoords="offset points", va="center")
    ax.set_yticks(list(positions), [_prefix_name(start, record) for record in shown], parse_math=False, usetex=False)
    ax.invert_yaxis()
    ax.set_xlim(0, max([*lengths, 1]) * 2.2)  # room for the label of the longest bar
    ax.set_xlabel(f"size of the values in {unit}")
    ax.spines[["top", "right", "left"]].set_visible(False)
    ax.tick_params(axis="y", length=0)
    scope = f"after {_short(escape(start))}" if start else "of the keys"
    ax.set_title(f"The largest prefixes {scope}", loc="left", parse_math=False, usetex=False)
    if not shown:
        ax.text(0.5, 0.5, "no keys", transform=ax.transAxes, ha="center", va="center")
    return ax


def _prefix_name(start: str, record: Mapping[str, Any]) -> str:
    name = _short(escape(record["prefix"].removeprefix(start))) or "(no further part)"
    return f"{escape(record['store'])}: {name}" if "store" in record else name


def _prefix_label(record: Mapping[str, Any]) -> str:
    label = f"{size(record['size'])} in {record['rows']:,} key{'s' * (record['rows'] != 1)}"
    return f"{label}, {record['without_expiry']:,} without expiry" if record["without_expiry"] else label


def _states_in_group(state: str, messages: int) -> dict[str, int]:
    """Return a group's number of messages by state. Its first message has the group's state, and the others wait."""
    if state in ("in flight", "delayed", "ready"):
        return {state: 1, "waiting": messages - 1}
    return {state: messages}


def age(kind: str, names: Sequence[str], counted: Sequence[Sequence[Any]], ax: Axes | None) -> Axes:
    """Draw a bar for each range of age, split by state."""
    ranges = zip(EDGES, (*EDGES[1:], None), strict=True)
    bars = [f"under {_format_edge(EDGES[1])}" if low == 0 else _bar_name(low, high) for low, high in ranges]
    counts: list[dict[str, int]] = [{} for _ in bars]
    unknown = 0
    for state, position, count in counted:
        if position is None:
            unknown += count
        else:
            counts[position][state] = counts[position].get(state, 0) + count
    filled = [position for position, by_state in enumerate(counts) if by_state]
    shown = slice(filled[0], filled[-1] + 1) if filled else slice(0)
    ax = _axes(ax, len(bars[shown]))
    totals = [f"{sum(states.values()):,}" for states in counts[shown]]
    _stacked(ax, bars[shown], counts[shown], labels=totals)
    ax.set_xlabel("messages" if kind == "queue" else "groups")
    subject = names[0] if len(names) == 1 else f"{len(names)} queues"
    title = f"{subject}: time since {'sending' if kind == 'queue' else 'the last claim of each group'}"
    never = f" ({unknown:,} never)" if unknown else ""
    ax.set_title(f"{title}{never}, by state", loc="left")
    return ax


def _bar_name(low: float, high: float | None) -> str:
    return f"{_format_edge(low)} or more" if high is None else f"{_format_edge(low)} to {_format_edge(high)}"


def _format_edge(seconds: float) -> str:
    """Format a duration in one unit."""
    for name, length in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= length:
            return f"{seconds / length:g} {name}"
    return f"{seconds:g} s"


def _short(name: str) -> str:
    return name if len(name) <= 30 else f"{name[:29]}…"


def _axes(ax: Axes | None, bars: int) -> Axes:
    if ax is None:
        _, ax = plt.subplots(figsize=(8, 1.6 + 0.34 * max(bars, 2)), layout="constrained")
    return ax


def _bar_label(summary: Summary) -> str:
    """Return the label of a bar: the number of rows in each state, and in total if there are several states."""
    if summary.error is not None:
        return "cannot be read"
    parts = [f"{summary.states[state]:,} {state}" for state in COLOURS if summary.states.get(state)]
    total = f"{summary.rows:,}" if len(parts) != 1 else ""
    return ": ".join(filter(None, (total, ", ".join(parts))))


def _stacked(
    ax: Axes,
    names: Sequence[str],
    counts: Sequence[Mapping[str, int]],
    *,
    height: float = 0.8,
    labels: Sequence[str] = (),
) -> None:
    """Draw horizontal stacked bars and a legend of the states. `labels`: a text for the end of each bar."""
    positions = range(len(names))
    ends = [0] * len(names)
    present = [state for state in COLOURS if any(by_state.get(state) for by_state in counts)]
    for state in present:
        lengths = [by_state.get(state, 0) for by_state in counts]
        ax.barh(positions, lengths, height, left=ends, color=COLOURS[state], label=state)
        ends = [end + length for end, length in zip(ends, lengths, strict=True)]
    for position, label in enumerate(labels):
        ax.annotate(label, (ends[position], position), xytext=(4, 0), textcoords="offset points", va="center")
    ax.set_yticks(list(positions), list(names), parse_math=False, usetex=False)  # a group id is no formula
    ax.invert_yaxis()
    room_for_labels = 0.025 * max(map(len, labels), default=0)
    ax.set_xlim(0, max([*ends, 1]) * (1.02 + room_for_labels))
    ax.xaxis.set_major_locator(MaxNLocator(6, steps=[1, 2, 5, 10], integer=True))
    ax.xaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
    ax.spines[["top", "right", "left"]].set_visible(False)
    ax.tick_params(axis="y", length=0)
    if present:
        ax.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False, title="state")
    else:
        ax.text(0.5, 0.5, "no rows", transform=ax.transAxes, ha="center", va="center")
