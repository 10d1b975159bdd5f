"""Typed tasks and schedules, on top of named queues and the worker."""

from qstore.tasks.calls import CurrentMessage, current_message
from qstore.tasks.in_tests import SentCall
from qstore.tasks.registry import Tasks
from qstore.tasks.sending import Sent
from qstore.tasks.task import Sender, Task

__all__ = ["CurrentMessage", "Sender", "Sent", "SentCall", "Task", "Tasks", "current_message"]
