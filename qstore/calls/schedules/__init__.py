"""The stored form of schedules, and the rules for their ticks. Nothing here needs the code of the application."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
