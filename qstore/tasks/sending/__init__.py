"""Sends calls: the methods of a task that send or schedule, and the messages that they write."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
