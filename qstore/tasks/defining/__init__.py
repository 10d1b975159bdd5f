"""Defines tasks: a function with its options."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
