"""Converts the arguments and results of functions to JSON and back, by their annotations."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
