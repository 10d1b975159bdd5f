"""Typed tasks and schedules, on top of named queues and the worker."""

from qstore.tasks.current import CurrentMessage
from qstore.tasks.limits import Limit
from qstore.tasks.middleware import Middleware, Sending
from qstore.tasks.registry import Tasks
from qstore.tasks.running import current_message
from qstore.tasks.sending import Sender
from qstore.tasks.sent import Sent
from qstore.tasks.task import Task
from qstore.tasks.testing import SentCall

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
    "current_message",
]
