"""The store of the page."""

from qstore import LocalQueueRepository

with LocalQueueRepository.open("data") as queue:
    queue.send({"resize": "cat.png"})
