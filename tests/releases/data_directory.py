"""A program that opens, upgrades and uses both queues: `python -m tests.releases.data_directory DIRECTORY`."""

from __future__ import annotations

import sys

import qstore
from qstore import migrate

if __name__ == "__main__":
    directory = sys.argv[1]
    with qstore.TransportRepository.open(directory) as transport, qstore.LocalQueueRepository.open(directory) as queue:
        transport.publish("group", qstore.Event(kind="test"))
        queue.send("one")
        lease, [message] = transport.claim("worker", 60), queue.receive()
        assert lease is not None
        transport.ack(lease)
        queue.ack(message.receipt_handle)
    for store in ("transport", "localqueue"):
        engine = qstore.open_engine(f"{directory}/{store}.sqlite")
        migrate.upgrade(engine)
        assert migrate.check(engine) == ()
        engine.dispose()
