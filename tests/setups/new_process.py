"""A set-up with session listeners and without tasks: `python -m tests.setups.new_process URL`.

It needs a process of its own, because qstore adds its listeners to all sessions once, and other tests have done that.
"""

import sys
from contextlib import ExitStack
from pathlib import Path

from sqlalchemy import event, make_url

import qstore
from tests.setups.application import Application
from tests.setups.localkv_tour import take_localkv_tour


class SessionListeners(Application):
    """Listeners publish before and after each commit. So the first topic of the process is created in a listener."""

    def __init__(self, url, cleanup):
        self.url = url
        self.commits = 0
        super().__init__(url.get_backend_name(), Path.cwd(), cleanup)

    def mount(self):
        return qstore.mount(self.base)

    def create_database(self):
        return self.url

    def create_sessions(self):
        sessions = super().create_sessions()
        event.listen(sessions, "before_commit", lambda session: self.audit_log(session).publish("before"))
        event.listen(sessions, "after_commit", lambda _: self.audit_log(self.engine).publish("after"))
        return sessions

    def audit_log(self, bind):
        return self.stores.localkv(bind).topic("audit", str)

    def commit(self, session):
        super().commit(session)
        self.commits += 1

    def verify(self):
        values = [entry.value for entry in self.audit_log(self.engine).subscribe(after=0, wait=0)]
        assert values == ["before", "after"] * self.commits, values


def main():
    with ExitStack() as cleanup:
        app = SessionListeners(make_url(sys.argv[1]), cleanup)
        with app.request() as session:  # before a part of the tour can create a topic
            app.add(session, "first request")
        app.expect(rows=["first request"])
        take_localkv_tour(app)


if __name__ == "__main__":
    main()
