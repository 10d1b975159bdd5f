"""Gives the threads of a worker their messages. A `Dispatcher` serves one queue, or several that share threads."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
