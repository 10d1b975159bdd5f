"""Compares the statuses and the stored rows with the model."""

from collections import Counter, defaultdict
from dataclasses import asdict
from typing import Any

import pytest
from sqlalchemy import Engine, select

import qstore
from qstore.explore.rows import steps
from qstore.explore.rows.reading import Reader
from qstore.queues.reasons import COMMITS_STORED
from tests.life_cycle.database import EFFECTS, ORDERED, QUEUES, effects_topic
from tests.life_cycle.model import Model
from tests.life_cycle.records import Call, Record
from tests.life_cycle.workflow import AFTER_COMMIT, brief, describe

_TIMES = ("started_at", "finished_at")


class Rows:
    def __init__(self, tasks: qstore.Tasks, engine: Engine, model: Model) -> None:
        self._tasks, self._engine, self._model = tasks, engine, model
        self.awaiting_sweep: set[str] = set()
        """The calls that were deleted since the last sweep. Their rows may stay."""
        self._trails: dict[Call, object] = {}
        """The state and the trail with which each call was last checked."""

    def statuses(self) -> dict[str, qstore.CallStatus]:
        return {each.ref: each for each in self._tasks.find(self._engine, limit=10_000)}

    def check(self) -> None:
        self._check_statuses()
        refs = self._refs_by_table()
        self._check_messages(refs)
        self._check_leftovers(refs)
        self._check_trails()
        self._check_commits()

    def check_due(self, call: Call) -> None:
        """The message of a delayed call has the time of the model, to a millisecond."""
        message = self._tasks.stores.queue(call.queue).Message.__table__
        [(visible_at,)] = self._read(f"SELECT visible_at FROM {message} WHERE id = {call.id}")
        assert abs(visible_at - 1000 * call.due) < 2, f"{call} is due at {visible_at / 1000}, expected {call.due}"

    def check_view_of_steps(self) -> None:
        """The rows of `view.steps`, which SQL computes, are those of `tasks.steps`, and the failed step."""
        calls = [call for call in self._model.having("queued", "running", "dead") if call.has_begun_steps]
        if not calls:
            return
        with qstore.open_view(self._engine) as view:
            queues = {call.queue for call in calls}
            rows = steps.records([Reader(view.place(name), self._tasks.clock) for name in queues], None)
        for call in calls:
            found = [_comparable(row) for row in rows if row["ref"] == call.ref]
            stored = self._tasks.steps(self._engine, call.ref)
            names = {step.name for step in stored}
            failed = [row for row in found if row["name"] not in names]
            assert len(failed) <= 1
            assert all(row["error"] for row in failed)
            for row, step in zip([row for row in found if row["name"] in names], stored, strict=True):
                expected = {"task": call.task.name, "call_state": call.state} | _comparable(asdict(step))
                expected |= {name: pytest.approx(expected[name], abs=1e-5) for name in _TIMES if expected[name]}
                assert {name: row[name] for name in expected} == expected

    def check_swept(self) -> None:
        """After a sweep, only rows that still count are left."""
        self.awaiting_sweep.clear()
        is_over = f"kept_until <= {self._model.now}"
        assert not self._read(f"SELECT * FROM {self._table('signals')} WHERE {is_over} - 3600")
        old = self._read(f"SELECT queue, message_id FROM {self._table('starts')} WHERE {is_over} AND NOT has_place")
        assert {f"{queue}:{id}" for queue, id in old} <= {run.call.ref for run in self._model.runs}

    def check_end(self) -> None:
        """When all calls have ended: their effects, their results and the keys."""
        assert self._effects() == self._model.effects
        entries = effects_topic(self._tasks, self._engine).subscribe(after=0, wait=0)
        assert Counter(entry.value for entry in entries) == self._model.effects
        committing = [call for call in self._model.having("succeeded") if call.task.commits]
        last_transactions = sum(self._model.effects[call.ref, "end"] for call in committing)
        assert int(self._tasks.localkv(self._engine).get(AFTER_COMMIT) or 0) == last_transactions
        for call in self._model.having("succeeded"):
            if "keep_result" in call.task.options:
                assert self._tasks[call.task.name].result(self._engine, call.ref) == call.result
        assert not self._read(f"SELECT * FROM {self._table('starts')}")
        kept = {name for name, signal in self._model.signals.items() if not signal.is_lasting}
        assert {name for (name,) in self._read(f"SELECT name FROM {self._table('signals')}")} == kept
        results = {key.removeprefix("qstore:result:") for key in self._keys("result")}
        assert results == {call.ref for call in self._model.having("succeeded") if "keep_result" in call.task.options}

    def _check_statuses(self) -> None:
        found = self.statuses()
        for call in self._model.calls.values():
            status = found.pop(call.ref, None)
            assert (state := status.state if status else "deleted") == call.state, f"{call} is {state}: {status}"
            if status is None:
                continue
            is_forgotten = call.has_ended and _is_secret(call)
            if call.state != "dead":
                assert status.arguments == (None if is_forgotten else call.arguments), f"{call}: {status}"
            else:
                assert (COMMITS_STORED in (status.error or "")) == call.has_committed, f"{call}: {status}"
                assert status.stored_commits == call.has_committed, f"{call}: {status}"
            assert status.group == call.group, f"{call}: {status}"
            assert status.attempts == call.attempts or call.was_overtaken, f"{call}: {status}"
            assert status.waits_for is None or call.state == "queued", f"{call}: {status}"
        assert not found, "there are calls that nobody has sent"

    def _check_commits(self) -> None:
        """What a task has committed is visible while the task still runs, and stays however its call ends."""
        if any(call.has_committed for call in self._model.calls.values()):
            assert self._effects() == self._model.effects

    def _effects(self) -> Counter[tuple[str, str]]:
        with self._engine.connect() as connection:
            return Counter((ref, name) for ref, name in connection.execute(select(EFFECTS.c.ref, EFFECTS.c.name)))

    def _check_trails(self) -> None:
        """Compare `tasks.steps` with the model, for the calls that have changed."""
        calls = [call for call in self._model.calls.values() if call.task.steps]
        for call in calls:
            records = [] if call.state == "deleted" else list(call.steps.values())
            expected = [self._as_in_trail(call, each) for each in records]
            if self._trails.get(call, (call.state, [])) == (call.state, expected):
                continue
            self._trails[call], found = (call.state, expected), self._tasks.steps(self._engine, call.ref)
            problem = f"the trail of {call} is {found}, expected {expected}"
            assert len(found) == len(expected), problem
            for each, fields in zip(found, expected, strict=True):
                assert _fields(each)[: len(fields)] == fields, problem
        keys = {key.removeprefix("qstore:trail:") for key in self._keys("trail")} if calls else set()
        ended = [call for call in self._model.having("succeeded", "cancelled") if call.has_begun_steps]
        assert {call.ref for call in ended if call.steps} <= keys <= {call.ref for call in ended}

    def _as_in_trail(self, call: Call, record: Record) -> tuple[object, ...]:
        """Return the name, the kind, whether it is open, the result and the error. Only two if a wait can be over."""
        name, kind = record.step.name, {"run": "step", "sleep": "sleep"}.get(record.step.kind, "wait")
        is_open = record.is_open and record.until > self._model.now
        must_wait = call.awaited if record.calls else is_open and record.result is None
        if record.is_open and (call.must_undo or (kind == "wait" and not must_wait)):
            return name, kind
        result = record.result if record.child is None else [record.result, record.child.ref]
        result = None if call.has_ended else result
        error = record.error and describe(record.error)
        if error and kind == "step" and call.has_ended and _is_secret(call):
            error = error.split()[0]  # only its class, because its text can quote the arguments
        return name, kind, is_open and not call.has_ended, result, error

    def _check_messages(self, refs: dict[str, set[str]]) -> None:
        model = self._model
        stubs = {run.call.ref for run in model.runs if run.has_stub}
        assert refs["messages"] - stubs == {call.ref for call in model.having("queued", "running")}
        assert refs["dead_letters"] == {call.ref for call in model.having("dead")}

    def _check_leftovers(self, refs: dict[str, set[str]]) -> None:
        calls = self._model.calls
        refs["places"] -= {run.call.ref for run in self._model.runs if run.has_stub}
        may_have = {
            "parked": lambda call: call.is_live or (call.state == "dead" and call.has_had_list),
            "steps": lambda call: not call.has_ended and call.has_begun_steps,
            "places": lambda call: call.state == "running" or (call.state == "queued" and call.has_lost_lease),
        }
        for table, is_allowed in may_have.items():
            for ref in refs[table] - self.awaiting_sweep:
                assert is_allowed(calls[ref]), f"{calls[ref]} is {calls[ref].state}, but has a row in {table}"
        for key, value in self._keys("unique").items():
            *_, task, unique = key.split(":")
            holders = [each for each in calls.values() if (each.task.name, each.id) == (task, int(value))]
            assert any(self._may_have_key(each, unique) for each in holders), f"{key} stays for {holders}"

    def _may_have_key(self, call: Call, unique: str) -> bool:
        """The key of a deleted call holds back no send, and expires by itself."""
        return call.unique == unique or call.state == "deleted"

    def _refs_by_table(self) -> dict[str, set[str]]:
        parts = [f"SELECT '{each}', queue, message_id FROM {self._table(each)}" for each in ("parked", "steps")]
        parts.append(f"SELECT 'places', queue, message_id FROM {self._table('starts')} WHERE has_place")
        for name in QUEUES:
            queue, id = self._tasks.stores.queue(name), "seq" if name == ORDERED else "id"
            for table in ("messages", "dead_letters"):
                parts.append(f"SELECT '{table}', '{name}', {id} FROM {queue.naming.name(queue.store, table)}")
        refs = defaultdict(set)
        for table, name, id in self._read(" UNION ALL ".join(parts)):
            refs[table].add(f"{name}:{id}")
        return refs

    def _keys(self, kind: str) -> dict[str, bytes]:
        entry = self._tasks.stores.KvEntry
        with self._engine.connect() as connection:
            found = connection.execute(select(entry.key, entry.value).where(entry.key.like(f"qstore:{kind}:%")))
            return {key: bytes(value) for key, value in found}

    def _table(self, name: str) -> str:
        return self._tasks.stores.naming.name("activity", name)

    def _read(self, sql: str) -> list[Any]:
        with self._engine.connect() as connection:
            return list(connection.exec_driver_sql(sql))


def _is_secret(call: Call) -> bool:
    return call.was_deleted or not call.task.options.get("keep_arguments", True)


def _comparable(step: dict[str, Any]) -> dict[str, Any]:
    return step | {name: step[name] and step[name].timestamp() for name in _TIMES}


def _fields(status: qstore.StepStatus) -> tuple[object, ...]:
    """Return what `Rows._as_in_trail` predicts. As in a dead letter, the text of a `Reject` is only its reason."""
    name = (status.error or "").partition(":")[0]
    error = status.error and brief(name if name[0].isupper() else "Reject", status.error)
    return status.name, status.kind, status.finished_at is None, status.result, error
