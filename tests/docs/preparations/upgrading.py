"""The stores of the page."""

from qstore import LocalKvRepository, LocalQueueRepository

with LocalQueueRepository.open("data") as queue:
    queue.send({"resize": "cat.png"})
with LocalKvRepository.open("data") as kv:
    kv.put("theme", b"dark")
