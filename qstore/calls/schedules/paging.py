"""Walks through the keys of the schedules that are made at run time. Each statement reads one range of keys."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from qstore.calls.schedules.keys import RECORDS, ScheduleId

Scan = Callable[[str, str | None, int], Sequence[tuple[str, bytes]]]
"""Reads sorted items of a localkv. It takes their prefix, the key that they follow, and a limit."""


def first_of_each_task(scan: Scan, beginning: str) -> Iterator[str]:
    """Yield each task's first key among those that begin with `RECORDS` or `DUE`."""
    after = beginning
    while found := scan(beginning, after, 1):
        key, _ = found[0]
        yield key
        name, colon, _ = key.removeprefix(beginning).partition(":")
        after = f"{beginning}{name};" if colon else key  # `;` follows `:`, so this skips the task's other keys


def task_names(scan: Scan) -> list[str]:
    """Return the sorted names of the tasks that have schedules."""
    return sorted({ScheduleId.of_record_key(key).task for key in first_of_each_task(scan, RECORDS)})


def records(
    scan: Scan, tasks: Iterable[str] | None, prefix: str, size: int, after: ScheduleId | None
) -> Iterator[tuple[ScheduleId, bytes]]:
    """Yield the schedules whose keys begin with a prefix, sorted by task and key. Reads `size` at a time.

    `tasks`: their names, or None for all. `after`: the last schedule of the previous page.
    """
    names = task_names(scan) if tasks is None else sorted(tasks)
    for task in names:
        if after is not None and task < after.task:
            continue
        last = None
        if after is not None and after >= (task, prefix):
            last = after.record_key
        while found := scan(ScheduleId(task, prefix).record_key, last, size):
            yield from ((ScheduleId.of_record_key(key), value) for key, value in found)
            if len(found) < size:
                break
            last = found[-1][0]
