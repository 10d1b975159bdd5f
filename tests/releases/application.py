"""An application with a mounted transport and localqueue: `python -m tests.releases.application URL`."""

import sys
from pathlib import Path

from sqlalchemy import MetaData, create_engine

import qstore
from tests.support.host_revisions import Revisions

if __name__ == "__main__":
    [url] = sys.argv[1:]
    engine, metadata = create_engine(url), MetaData()
    stores = qstore.mount(metadata, stores=["transport", "localqueue"])
    revisions = Revisions(Path("revisions").resolve(), metadata)
    revisions.autogenerate(engine)
    revisions.upgrade(engine)
    transport, queue = stores.transport(engine), stores.localqueue(engine)
    transport.publish_many([("group", qstore.Event(kind="test"))] * 2)
    queue.send_many(["one", "two"])
    lease, [message] = transport.claim("worker", 60), queue.receive()
    assert lease is not None
    transport.ack(lease)
    queue.ack(message.receipt_handle)
    assert qstore.migrate.check(engine, naming=stores.naming, stores=stores.stores) == ()
    engine.dispose()
