"""Concurrency limits and rate limits: which calls can start, and which waiting calls are woken."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
