"""Typed tasks, on top of named queues and the worker.

`defining/`, `sending/` and `running/` follow a call from its task to its end. The other parts are workflows (`steps/`),
schedules (`schedules/`), calls for changed rows (`changes/`), limits, middleware, and helpers for tests (`testing/`).
"""

from typing import TYPE_CHECKING

from qstore.common.lazy import load_on_use

if TYPE_CHECKING:
    from qstore.tasks.current import CurrentMessage
    from qstore.tasks.defining.task import Task
    from qstore.tasks.limits import Limit
    from qstore.tasks.middleware import Middleware, Sending
    from qstore.tasks.registry import Tasks
    from qstore.tasks.running.call import current_message
    from qstore.tasks.sending.sender import Sender
    from qstore.tasks.sent import Sent
    from qstore.tasks.testing import SentCall
    from qstore.tasks.unreadable import Unreadable

load_on_use(
    __name__,
    {
        "qstore.tasks.current": ["CurrentMessage"],
        "qstore.tasks.limits": ["Limit"],
        "qstore.tasks.defining.task": ["Task"],
        "qstore.tasks.middleware": ["Middleware", "Sending"],
        "qstore.tasks.registry": ["Tasks"],
        "qstore.tasks.running.call": ["current_message"],
        "qstore.tasks.sending.sender": ["Sender"],
        "qstore.tasks.sent": ["Sent"],
        "qstore.tasks.testing": ["SentCall"],
        "qstore.tasks.unreadable": ["Unreadable"],
    },
)

__all__ = [
    "CurrentMessage",
    "Limit",
    "Middleware",
    "Sender",
    "Sending",
    "Sent",
    "SentCall",
    "Task",
    "Tasks",
    "Unreadable",
    "current_message",
]
