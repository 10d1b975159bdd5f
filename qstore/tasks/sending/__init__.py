"""Sends the calls of tasks."""

from qstore.tasks.sending.message import Sent
from qstore.tasks.sending.sender import Sender

__all__ = ["Sender", "Sent"]
