"""The time of each page of the dashboard, with a million messages in each of several queues."""

import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from sqlalchemy import URL, MetaData, create_engine
from werkzeug.test import Client

from qstore import dashboard, migrate, mount
from tests.benchmarks.filling import fill, numbers
from tests.benchmarks.lines import Line, at_most, plain
from tests.benchmarks.measuring import Scale, short
from tests.support import postgres

__all__ = ["filled_file", "filled_server", "lines", "pages"]

ORDERED = ("many_groups", "one_group")
QUEUES = ("ready", "delayed", "dead", "a", "b", "c", "d", "e")
NAMING = mount(MetaData(), queues=QUEUES, ordered_queues=ORDERED).naming

_PAYLOAD = """'{"id":"' || (1000000000 + i) || '","kind":"task' || (i % 7) || '","data":{"order":' || i
    || ',"to":"ada@example.com","text":"Your order has left our warehouse, and will arrive tomorrow."}}'"""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Fill a database with ten queues, and ask for each page three times."""
    rows = scale.of(1_000_000, 150_000)
    yield from _measure("SQLite", filled_file(directory / "shop.sqlite", rows), rows)
    url = postgres.empty_database()
    yield from _measure("PostgreSQL", filled_server(url, rows), rows)
    postgres.drop(url)


def pages(rows: int) -> Iterator[str]:
    """Yield the addresses. A filter is slowest if it matches nothing."""
    yield from ("", "workers", "schedules", "keys", "keys?prefix=user:")
    yield from ("failures", "failures?queue=ready", "failures?error=absent", "failures?kind=absent")
    for queue in (*ORDERED, "ready", "delayed"):
        for query in ("", f"&after={rows - 100}", "&kind=absent", "&state=ready", "&state=in+flight", "&state=delayed"):
            yield f"queue?name={queue}{query}"
        yield from (f"message?queue={queue}&id={id}" for id in (1, rows // 4, rows - 100))
    yield from ("queue?name=many_groups&group=g7", "queue?name=one_group&group=g0", "queue?name=one_group&group=absent")
    yield from ("queue?name=many_groups&state=orphaned", "dead-letters", f"message?queue=dead&id={rows}")
    for query in ("", "&reason=absent", "&kind=task3", "&kind=absent"):
        yield f"dead-letters?queue=dead{query}"
        yield f"confirm?action=redrive&queue=dead{query}"


def filled_file(path: Path, rows: int) -> Path:
    """Create the stores in a file."""
    _create(URL.create("sqlite", database=str(path)))
    ago = "strftime('%Y-%m-%d %H:%M:%S.000000', {}, 'unixepoch')"
    return fill(path, *_statements(rows, ago), naming=NAMING)


def filled_server(url: URL, rows: int) -> URL:
    """Create the stores in an empty database."""
    _create(url)
    with postgres.connect(url) as connection:
        for statement in _statements(rows, "to_timestamp({})"):
            connection.execute(statement.encode())
    engine = create_engine(url)
    migrate.repair(engine, naming=NAMING)
    engine.dispose()
    with postgres.connect(url) as connection:
        connection.execute("VACUUM ANALYZE")
    return url


def _create(url: URL) -> None:
    engine = create_engine(url)
    migrate.upgrade(engine, naming=NAMING)
    engine.dispose()


def _statements(rows: int, timestamp: str) -> Iterator[str]:
    """Yield SQL for both databases. Leases and delays end in a day."""
    now, on_server = int(time.time()) // 60 * 60, "to_timestamp" in timestamp
    later, sent = now + 86_400, f"{(now - 3600) * 1000} + i"

    def insert(table: str, count: int, **values: object) -> str:
        if not on_server:
            values = {name: value for name, value in values.items() if name not in ("has_group", "ready")}
        selected = ", ".join(map(str, values.values()))
        return f"{numbers(count)} INSERT INTO qstore_{table} ({', '.join(values)}) SELECT {selected} FROM n"

    for queue, groups in zip(ORDERED, (rows * 3 // 10, 1), strict=True):
        held = f"i < {groups // 10}"
        yield insert(
            f"{queue}_transport_messages",
            rows,
            group_id=f"'g' || (i % {groups})",
            event=_PAYLOAD,
            locked_by=f"CASE WHEN {held} THEN CASE WHEN i % 1000 = 0 THEN 'worker' ELSE '__parked__' END END",
            lock_expiry=f"CASE WHEN {held} THEN {later} + i END",
            has_group="true",
        )
        yield insert(f"{queue}_transport_groups", groups, group_id="'g' || i", last_claimed_at=f"{now - rows} + i")
    for queue in QUEUES:
        message = {"payload_type": "'json'", "payload_data": _PAYLOAD, "enqueued_at": sent}
        table, count = f"{queue}_localqueue_messages", rows if queue in ("ready", "delayed") else 100
        if queue == "dead":
            reason = "'KeyError: ' || CASE WHEN i % 2 = 0 THEN i % 5 ELSE i END"
            yield insert(
                "dead_localqueue_dead_letters", rows, id="i + 1", **message, attempts=5, reason=reason, dead_at=sent
            )
            continue
        if queue == "delayed":
            yield insert(table, count, **message, visible_at=f"{later * 1000} + i", ready="false")
        yield insert(table, 100 if queue == "delayed" else count, **message, visible_at=sent)
        yield insert(
            table, 8, **message, visible_at=later * 1000 - 1, attempt=1, receipt_handle="'r' || i", ready="false"
        )
    value = f"convert_to({_PAYLOAD}, 'UTF8')" if on_server else f"CAST({_PAYLOAD} AS BLOB)"
    yield insert("localkv_kv", rows, key="'user:' || i", value=value)
    yield insert(
        "activity_attempts",
        rows // 10,
        queue="'ready'",
        message_id="i / 3",
        kind="'task' || (i % 7)",
        attempt="1 + i % 3",
        outcome="'failed'",
        started_at=timestamp.format(f"{now} - ({rows // 10} - i) / 50"),
        error="'KeyError: ' || (i % 1000)",
        traceback=f"""'{'  File "shop.py", line 17, in charge' * 30}'""",
    )
    for queue in (*ORDERED, *QUEUES):
        yield insert(
            "activity_totals",
            14 * 1440 * 3,
            minute=timestamp.format(f"{now} - i / 3 * 60"),
            queue=f"'{queue}'",
            kind="CASE WHEN i % 3 = 0 THEN '' ELSE 'task' || (i % 3) END",
            succeeded="100 + i % 37",
            failed="i % 5",
            backlog="CASE WHEN i % 3 = 0 THEN i % 900 END",
        )


def _measure(database: str, target: Path | URL, rows: int) -> Iterator[Line]:
    """`doctor` reads all rows in the background meanwhile, as it does for a user."""
    app = dashboard.wsgi(target, authorize=lambda _: "write")
    client = Client(app)
    try:
        times = {address: median(_seconds(client, address) for _ in range(3)) for address in pages(rows)}
    finally:
        app.close()
    slowest: dict[str, str] = {}
    for address in sorted(times, key=times.__getitem__, reverse=True):
        slowest.setdefault(address.partition("?")[0] or "overview", address)
    for page, address in slowest.items():
        yield plain(f"{database}: {page}", times[address], "s", note=address if "?" in address else "")
    what = f"{database}: the slowest of {len(times)} pages, {short(rows)} rows"
    yield plain(what, max(times.values()), "s", at_most(1))


def _seconds(client: Client, address: str) -> float:
    began = time.perf_counter()
    response = client.get(f"/{address}")
    if response.status_code != 200:
        raise AssertionError(f"expected the status 200 for /{address}, found {response.status}")
    return time.perf_counter() - began
