"""Typed tasks and schedules, on top of named queues and the worker."""

from qstore.tasks.defining.task import Task
from qstore.tasks.registry import Tasks
from qstore.tasks.running.calls import current_message
from qstore.tasks.running.current_message import CurrentMessage
from qstore.tasks.running.in_tests import SentCall
from qstore.tasks.sending import Sender, Sent
from qstore.tasks.waiting.limit import Limit

__all__ = ["CurrentMessage", "Limit", "Sender", "Sent", "SentCall", "Task", "Tasks", "current_message"]
