"""A worker's operations on its queues and the activity store: acks, renewals, retries, dead letters and history."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
