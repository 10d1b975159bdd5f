"""A shop to show, and its pages as a browser reads them."""

import re
from contextlib import closing, contextmanager
from html.parser import HTMLParser
from urllib.parse import quote

from sqlalchemy import MetaData
from werkzeug.test import Client

import qstore
from qstore import dashboard
from qstore.activity.records import Attempt
from qstore.dashboard.pages import PAGES
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore import open_view


class Html(HTMLParser):
    """A page as a browser reads it."""

    def __init__(self, source):
        super().__init__()
        self._texts: list[str] = []
        self.source, self.names, self.links, self.forms = source, set(), [], []
        self.feed(source)
        self.text = " ".join("".join(self._texts).split())

    def handle_starttag(self, tag, attributes):
        self.names |= {tag, *dict(attributes)}
        self._tag = tag
        if tag == "a":
            self.links.append([dict(attributes)["href"], ""])
        if tag == "form" and dict(attributes).get("method") == "post":
            self.forms.append(dict(attributes)["action"])
        name = dict(attributes).get("name")
        if tag == "input" and name in ("back", "token", "calls", "affected", "question"):
            self.forms[-1] += f"&{name}={quote(dict(attributes)['value'])}"

    def handle_endtag(self, tag):
        self._tag = None

    def handle_data(self, data):
        self._texts.append(data)
        if getattr(self, "_tag", None) == "a":
            self.links[-1][1] += data

    def link(self, label):
        return next((address for address, text in self.links if text == label), None)

    @property
    def ids(self):
        """The ids of the linked messages and calls, as in `#7` and `mails:7`."""
        return [int(found[1]) for _, text in self.links if (found := re.fullmatch(r"(?:#|[\w.]+:)(\d+)", text))]


class Shop:
    """A database with a queue of each kind, keys and an activity store."""

    def __init__(self, engine):
        metadata = MetaData()
        stores = qstore.mount(metadata, stores=["localkv", "activity"], queues=["mails"], ordered_queues=["orders"])
        metadata.create_all(engine)
        self.engine, self.keys, self.activity = engine, stores.localkv(engine), stores.activity(engine)
        self.mails, self.orders = stores.localqueue(engine, name="mails"), stores.transport(engine, name="orders")

    def add_dead_letters(self, count, reason):
        self.mails.send_many([{"kind": "welcome"}] * count)
        for _ in range(count):
            self.mails.dead_letter(self.mails.receive()[0], reason)

    def add_failures(self, count, error):
        self.activity.record_many(
            Attempt("mails", id, None, "welcome", 1, "failed", "w", 0.1, error) for id in range(1, count + 1)
        )

    def overview(self, findings, show_payloads=True):
        checkup = None if findings is None else Checkup(findings, 12)
        with open_view(self.engine) as view:
            return Html(PAGES[""](RequestContext(view, {}, True, show_payloads, checkup, "my shop.sqlite")))


@contextmanager
def browsing(target, access="write", **options):
    with closing(dashboard.wsgi(target, authorize=lambda request: access, **options)) as app:
        client = Client(app)

        def visit(address, method="GET", status=200):
            response = client.open(
                f"/{address.removeprefix('./')}",
                method=method,
                headers={"Origin": "http://localhost"},
                follow_redirects=True,
            )
            assert response.status_code == status, (address, response.text)
            return Html(response.text)

        yield visit


def arguments_of(address):
    page, _, query = address.partition("?")
    return {(page, argument) for argument in query.split("&")}


def crawl(target, access="write", *, every_link=True, **options):
    """Follow all links, or only those that give a page a new argument. Each must be relative, and lead to a page."""
    pages = {}
    waiting = ["./"]
    tried_arguments = set()
    with browsing(target, access, **options) as visit:
        while waiting:
            address = waiting.pop()
            if address in pages or address == "#main":
                continue
            if not every_link and arguments_of(address) <= tried_arguments:
                continue
            tried_arguments |= arguments_of(address)
            assert address.partition("?")[0] in {"./", *PAGES}
            pages[address] = visit(address)
            waiting += [link for link, _ in pages[address].links]
    return pages
