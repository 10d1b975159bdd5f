"""The undocumented functions of `sqlalchemy.util` through which sync code uses an async driver.

The public `run_sync` needs a connection or a session.
"""

from types import FrameType
from typing import TYPE_CHECKING, cast

import sqlalchemy

if TYPE_CHECKING:
    from sqlalchemy.util import await_only as await_only  # noqa: PLC0414  exports the name
    from sqlalchemy.util import greenlet_spawn as greenlet_spawn  # noqa: PLC0414  exports the name
else:
    greenlet_spawn = sqlalchemy.util.greenlet_spawn
    await_only = getattr(sqlalchemy.util, "await_", None) or sqlalchemy.util.await_only  # SQLAlchemy 2.1 has renamed it


def frame_in_greenlet(frame: FrameType) -> FrameType | None:
    """For a frame of `greenlet_spawn`, return the innermost frame of the sync code that it runs. Otherwise None.

    Only its local variable `context` has the greenlet.
    """
    if frame.f_code is not greenlet_spawn.__code__:
        return None
    greenlet = frame.f_locals.get("context")  # unset until the coroutine has started
    return None if greenlet is None else cast("FrameType | None", greenlet.gr_frame)
