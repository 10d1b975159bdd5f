"""Runs calls in a worker. `job.py` has the stages of a call, and `call.py` one run of its task."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
