"""The rows of calls that wait: why they are parked, the starts that limits count, steps and signals.

These classes take a sync activity repository, usually one in a transaction. Their times are epoch seconds.
"""

from qstore.activity.waiting.parked import Parked, ParkedCall
from qstore.activity.waiting.starts import Starts
from qstore.activity.waiting.steps import KeptStep, Steps

__all__ = ["KeptStep", "Parked", "ParkedCall", "Starts", "Steps"]
