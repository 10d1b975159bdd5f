"""What a worker says about itself in the activity store."""

from __future__ import annotations

import time
from collections.abc import Sequence

from qstore.activity.records import Presence, RunningMessage
from qstore.version import __version__
from qstore.worker.delivery import State
from qstore.worker.lane import Lane


def presence_of(lanes: Sequence[Lane], started: float) -> Presence:
    """Describe the lanes that have the same worker id and activity store. `started`: a monotonic time."""
    known = [each for lane in lanes if (each := lane.settings.handler.known()) is not None]
    return Presence(
        worker_id=lanes[0].settings.worker_id,
        queues=list(dict.fromkeys(lane.journal.queue for lane in lanes)),
        uptime=time.monotonic() - started,
        version=__version__,
        kinds=sorted({kind for kinds, _ in known for kind in kinds}) if len(known) == len(lanes) else None,
        schedules=sorted({name for _, schedules in known for name in schedules}),
        messages=[
            RunningMessage(lane.journal.queue, each.message.id, each.message.kind, each.duration)
            for lane in lanes
            for each in sorted(lane.consumer.held.copy(), key=lambda each: each.message.id)
            if each.state is State.RUNNING
        ],
    )
