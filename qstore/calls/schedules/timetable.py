"""Computes the times of a schedule's ticks, from a cron expression in a time zone or from an interval."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from qstore.common.validation import Seconds, check_text, seconds
from qstore.errors import InvalidInput, short_repr

EPOCH = datetime.fromtimestamp(0, UTC)

SHORTEST_INTERVAL = 0.01
"""Seconds."""

LONGEST_CRON = 1000
"""Bytes of the expression of a new schedule that is made at run time. Stored ones and those in code can be longer."""

NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}

_FIELD_SIZES = {"minute": 60, "hour": 24, "day of the month": 31, "month": 12, "day of the week": 7}


@dataclass(frozen=True, slots=True)
class Cron:
    """Ticks at the times that a cron expression names."""

    expression: str
    zone: tzinfo

    def __str__(self) -> str:
        return f"{self.expression} in {self.zone}"

    def around(self, now: datetime) -> tuple[datetime, datetime]:
        """Return the latest tick until `now`, and the first one after it, in UTC."""
        # The search backwards leaves out the exact instant, a repeated hour and a gap. So also go forwards.
        start = self._tick_before(now)
        latest = start.astimezone(UTC)
        ticks = CronSim(self.expression, start)
        while (following := next(ticks).astimezone(UTC)) <= now:
            latest = following
        return latest, following

    def _tick_before(self, now: datetime) -> datetime:
        """Return a recent tick before `now`, in the time zone. It skips the times that a clock change omits."""
        # Search without the time zone: with it, cronsim can loop forever where clocks change, as in America/Nuuk.
        local_time = now.astimezone(self.zone).replace(microsecond=0, tzinfo=None)
        earlier = CronSim(self.expression, local_time, reverse=True)
        while True:
            tick = next(earlier).replace(tzinfo=self.zone)
            exists = tick.astimezone(UTC).astimezone(self.zone) == tick
            if exists:
                return tick


@dataclass(frozen=True, slots=True)
class Interval:
    """Ticks at the multiples of a duration, counted from the epoch."""

    every: timedelta

    def __str__(self) -> str:
        return f"every {self.every.total_seconds():.15g} s"

    def around(self, now: datetime) -> tuple[datetime, datetime]:
        """Return the latest tick until `now`, and the first one after it, in UTC."""
        latest = now - (now - EPOCH) % self.every
        return latest, latest + self.every


def new_timetable(cron: str | None, every: Seconds | None, timezone: str | tzinfo | None) -> Cron | Interval:
    """As `timetable`, but also refuse the expressions that tick at other times than their authors expect."""
    ticks = timetable(cron, every, timezone)
    if isinstance(ticks, Cron):
        _check_days(ticks.expression)
        _check_steps(ticks.expression)
    return ticks


def timetable(cron: str | None, every: Seconds | None, timezone: str | tzinfo | None) -> Cron | Interval:
    """Check the definition of a schedule, and return its `Cron` or `Interval`. It takes what any release has stored."""
    if cron is not None:
        if every is not None:
            raise InvalidInput(
                "every", "expected either cron or every, found both. Use tasks.schedule for a second one"
            )
        return _cron(cron, _zone(timezone))
    if every is None:
        raise InvalidInput("cron", "expected cron or every for a schedule, found neither")
    if timezone is not None:
        raise InvalidInput(
            "timezone", "expected none with every, which counts from the epoch. Use cron for local times"
        )
    interval = seconds("every", every, above_zero=True)
    if interval < SHORTEST_INTERVAL:
        raise InvalidInput("every", f"expected at least {SHORTEST_INTERVAL} seconds, found {short_repr(every)}")
    return Interval(timedelta(seconds=interval))


def from_definition(definition: str) -> Cron | Interval:
    """Decode the definition that the state of a schedule stores: the `str()` of its timetable."""
    if definition.startswith("every "):
        return timetable(None, float(definition.removeprefix("every ").removesuffix(" s")), None)
    cron, _, zone = definition.partition(" in ")
    return timetable(cron, None, zone)


def _cron(expression: str, zone: tzinfo) -> Cron:
    """Check a cron expression or a nickname such as `@daily`, and return it with its five fields normalized."""
    nickname = check_text("cron", expression).strip().lower()
    fields = NICKNAMES.get(nickname, expression).upper().split()
    if len(fields) != 5:
        expected = "five fields (minute, hour, day of month, month, day of week), such as '0 4 * * *'"
        if nickname.startswith("@"):
            expected = f"one of the nicknames {', '.join(NICKNAMES)}"
        problem = f"expected {expected}, found {short_repr(expression)}"
        if len(fields) == 6:
            problem += ". For seconds, use every"
        raise InvalidInput("cron", problem)
    cron = Cron(" ".join(fields), zone)
    try:
        cron.around(datetime.now(UTC))
    except (CronSimError, AssertionError) as error:  # cronsim asserts that a step does not follow `L` or `#`
        cause = _backward_range(fields) or str(error) or "Bad step"
        raise InvalidInput("cron", f"expected a valid expression, found {short_repr(expression)}: {cause}") from error
    except StopIteration:
        raise InvalidInput("cron", f"expected a day that exists, found {short_repr(expression)}") from None
    return cron


def _backward_range(fields: list[str]) -> str | None:
    """Describe the first range that is only valid with its ends swapped, if there is one."""
    for index, field in enumerate(fields):
        for start, end in re.findall(r"(\w+)-(\w+)", field):
            if not _is_valid_field(index, f"{start}-{end}") and _is_valid_field(index, f"{end}-{start}"):
                advice = "Write a list, such as SAT,SUN or 22-23,0-2"
                return f"the range {start}-{end} ends before it begins, and ranges do not wrap around. {advice}"
    return None


def _is_valid_field(index: int, field: str) -> bool:
    fields = ["*"] * len(_FIELD_SIZES)
    fields[index] = field
    try:
        CronSim(" ".join(fields), EPOCH)
    except CronSimError:
        return False
    return True


def _check_days(expression: str) -> None:
    """Refuse two restricted day fields. If one begins with `*`, crontab requires both to match, as Celery does."""
    _, _, day_of_month, _, day_of_week = expression.split()
    if not day_of_month.startswith("*") and not day_of_week.startswith("*"):
        raise InvalidInput(
            "cron",
            f"expected * as the day of the month or as the day of the week, found {short_repr(expression)}. Celery"
            " ticks if both days match, and crontab if either does. For the first Monday of each month, write"
            " '0 9 * * MON#1'. To tick on either day, use two schedules. For other days on which both must match,"
            " write * for one of them, and check the date in the task",
        )


def _check_steps(expression: str) -> None:
    """Refuse a step that is larger than its field: `*/90` as the minute would tick each hour."""
    for (name, size), field in zip(_FIELD_SIZES.items(), expression.split(), strict=True):
        if any(int(step) > size for step in re.findall(r"/(\d+)", field)):
            raise InvalidInput(
                "cron",
                f"expected a step of at most {size} for the {name}, found {short_repr(expression)}. A step only counts"
                " within its field. For a longer interval, use every=, such as every=timedelta(minutes=90)",
            )


def _zone(timezone: str | tzinfo | None) -> tzinfo:
    name = str(timezone) if isinstance(timezone, tzinfo) else timezone
    if name is None or (name := check_text("timezone", name)) == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise InvalidInput(
            "timezone",
            f"expected the name of a time zone, such as 'Europe/Berlin', found {short_repr(name)}. If this system has"
            " no time zones, install the package tzdata",
        ) from error
