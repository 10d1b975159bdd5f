"""The part of schedules that needs the tasks: declaring and changing schedules, and the workers' side."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
