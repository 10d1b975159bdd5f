"""The changes that the dashboard can make."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from qstore.backends.database.errors import hide_passwords, in_one_line
from qstore.dashboard.reasons import FILTERS, dead_filters
from qstore.dashboard.source import Reachable, repository_of
from qstore.discovery import choose_queue
from qstore.errors import InvalidInput, QstoreError, short_repr
from qstore.escaping import escape
from qstore.explore import View
from qstore.explore.browse.dead_letters import BATCH, DeadLetters
from qstore.explore.rows.filters import check_id
from qstore.explore.rows.states import LAST
from qstore.validation import check_choice

_FIELDS = {
    "redrive": ("id", "up_to", "counted_at", *FILTERS),
    "delete-dead": ("id", "up_to", "counted_at", *FILTERS),
    "release": ("id",),
    "delete": ("id",),
    "pause": ("note",),
    "resume": (),
}
"""The fields of each action, besides `action` and `queue`."""

_log = logging.getLogger("qstore.dashboard")


class Interrupted(QstoreError):
    """A bulk action has failed after it had changed some dead letters."""


@dataclass(frozen=True)
class Action:
    """A change of one queue. `fields` say which messages it changes."""

    name: str
    queue: str
    fields: Mapping[str, str]

    @classmethod
    def parse(cls, form: Mapping[str, str]) -> Action:
        """Read a form. An unknown field is refused: if it is a misspelled filter, the action would change too much."""
        fields = dict(form)
        name, queue = check_choice("action", fields.pop("action", ""), _FIELDS), fields.pop("queue", "")
        for field in fields.keys() - _FIELDS[name]:
            known = ", ".join(("queue", *_FIELDS[name]))
            raise InvalidInput("form", f"expected only {known} for {name}, found {short_repr(field)}")
        if "id" in fields and len(fields) > 1:
            raise InvalidInput("id", "expected either an id, or filters and up_to, found both")
        if "id" in _FIELDS[name] and not fields.keys() & {"id", "up_to"}:
            expected = "an id, or up_to from the confirmation" if "up_to" in _FIELDS[name] else "the id of a message"
            raise InvalidInput("id", f"expected {expected}, found none")
        return cls(name, queue, fields)

    def run(self, view: View, target: Reachable, client: str) -> int:
        """Make the change, and log it. Returns the number of messages that it has changed, or of queues."""
        count = 0
        try:
            with repository_of(choose_queue(view.places, self.queue), target) as repository:
                for changed in self._steps(view, repository):
                    count += changed
        except Exception as error:
            reason = hide_passwords(in_one_line(error))
            _log.warning("%s: failed after %d changed: %s", self._describe(client), count, escape(reason))
            if count:
                done = "returned to the queue" if self.name == "redrive" else "deleted"
                raise Interrupted(
                    f"Stopped after {count:,} were {done}. The others are still dead letters. The next batch failed"
                    f" with: {reason}"
                ) from error
            raise
        _log.info("%s: %d changed", self._describe(client), count)
        return count

    def _steps(self, view: View, repository: Any) -> Iterator[int]:
        """Run the transactions, and yield the count of each."""
        match self.name:
            case "pause":
                repository.pause(self.fields.get("note", ""))
                yield 1
            case "resume":
                yield repository.resume()
            case "release":
                yield repository.release(self._number("id"))
            case "delete":
                yield repository.delete(self._number("id"))
            case _:
                change = repository.redrive if self.name == "redrive" else repository.delete_dead_letters
                if "id" in self.fields:
                    yield change([self._number("id")])
                else:
                    yield from map(change, self._counted(view).batches(BATCH, up_to=self._number("up_to")))

    def _counted(self, view: View) -> DeadLetters:
        """Choose the dead letters that matched when the confirmation counted them. Others can have died since."""
        filters = dead_filters(view.browse, self.queue, self.fields)
        if "counted_at" in self.fields:
            counted_at = min(self._number("counted_at", "epoch microseconds") / 1e6, LAST)
            filters["older_than"] = datetime.fromtimestamp(max(counted_at - filters.get("older_than", 0), 0), UTC)
        return view.dead_letters(queue=self.queue, **filters)

    def _number(self, field: str, meaning: str = "the id of a message") -> int:
        text = self.fields[field]
        if not re.fullmatch(r"-?[0-9]{1,19}", text):
            raise InvalidInput(field, f"expected {meaning}, found {short_repr(text)}")
        return check_id(field, int(text))

    def _describe(self, client: str) -> str:
        fields = "".join(f" {name}={value!r}" for name, value in self.fields.items())
        return escape(f"{self.name} queue={self.queue!r}{fields} from {client}")
