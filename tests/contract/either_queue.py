"""The same calls for the transport and the localqueue."""

from typing import Any

from qstore import Event
from tests.support.backends import Backend


class Queue:
    """One of the two queues, with a message that its previous worker has lost or not."""

    def __init__(self, backend: Backend, store: str, *, has_expired: bool) -> None:
        self.store = store
        self.repository: Any = getattr(backend, store)()
        if store == "transport":
            self.repository.publish("a", Event(kind="placed"))
        else:
            self.repository.send("text")
        if has_expired:
            self.take(0.001)

    def take(self, visibility: float = 60) -> Any:
        if self.store == "transport":
            return self.repository.claim("worker", visibility, wait=60)
        return self.repository.receive(visibility_timeout=visibility, wait=60)[0]
