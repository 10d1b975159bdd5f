"""Typed tasks and schedules, on top of named queues and the worker."""

from qstore.tasks.current import CurrentMessage
from qstore.tasks.defining.limits import Limit
from qstore.tasks.defining.task import Task
from qstore.tasks.middleware import Middleware, Sending
from qstore.tasks.registry import Tasks
from qstore.tasks.running.call import current_message
from qstore.tasks.sending.sender import Sender
from qstore.tasks.sent import Sent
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
