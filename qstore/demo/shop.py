"""The shop of `qstore demo --web`: an application with tasks, and with faults that the dashboard helps to find."""

import itertools
import json
import time
from collections.abc import Iterator
from decimal import Decimal
from functools import lru_cache

from sqlalchemy import delete, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from qstore import Limit, Tasks, steps

CREDIT_LIMIT = Decimal(5000)
VAT = {"DE": Decimal("0.19"), "GB": Decimal("0.20"), "NL": Decimal("0.21")}
"""The rate of Switzerland is missing, so `write_invoice` fails for one customer."""

RECEIPT_ATTEMPTS = 3


class Base(DeclarativeBase):
    """The tables of the shop."""


class Order(Base):
    """An order of a customer."""

    __tablename__ = "orders"
    __table_args__ = ({"sqlite_autoincrement": True},)

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    email: Mapped[str]
    country: Mapped[str]
    paid: Mapped[bool] = mapped_column(default=False)


class PaymentDeclined(Exception):
    """The bank has refused a payment."""


class BankUnavailable(Exception):
    """The bank does not answer."""


tasks = Tasks(Base, queues=["mails", "accounting", "shipping"], ordered_queues=["orders"])


def cache_pages(session: Session) -> None:
    """Fill a cache as Flask-Caching does. The pages of the products lack an expiry, so they would stay for ever."""
    kv = tasks.stores.localkv(session)
    kv.put_many({f"flask_cache_view//products/{number}": b"<p>A product</p>" * 250 for number in range(1, 201)})
    kv.put_many({f"flask_cache_view//search/{word}": b"<p>A hit</p>" * 400 for word in ("pear", "plum")}, ttl=3600)


def place_order(session: Session, customer: str, email: str, country: str, amount: Decimal) -> None:
    """Write an order and its message in one transaction."""
    order = Order(customer=customer, email=email, country=country)
    session.add(order)
    session.flush()
    charge.send(session, customer=customer, order_id=order.id, amount=amount)
    summary = json.dumps({"order_id": order.id, "amount": str(amount)})
    tasks.stores.localkv(session).put(f"last-order:{customer}", summary.encode(), ttl=600)


@tasks.task(queue="orders", group="customer", max_attempts=10, retry_delay=60)
def charge(session: Session, customer: str, order_id: int, amount: Decimal) -> None:
    """Charge an order. While this fails, the later orders of the customer wait."""
    ask_bank(customer, amount)
    order = session.get_one(Order, order_id)
    order.paid = True
    tasks.stores.localkv(session).topic("paid-orders", int, ttl=600).publish(order_id)
    send_receipt.send(session, to=order.email, order_id=order_id)
    write_invoice.send(session, order_id=order_id, country=order.country, amount=amount)
    update_crm.send(session, customer=customer)
    ship.send(session, order_id=order_id, country=order.country)
    if amount > 90:
        ask_for_review.options(delay=120).send(session, customer=customer, order_id=order_id)


@tasks.task(queue="mails", max_attempts=RECEIPT_ATTEMPTS, retry_delay=1, retry_on=OSError)
def send_receipt(to: str, order_id: int) -> None:
    """Send a receipt. An error of the mail server is tried again, and a wrong address is not."""
    send_mail(to, f"Your receipt for order {order_id}")


@tasks.task(queue="mails")
def ask_for_review(customer: str, order_id: int) -> None:
    """Send a mail some minutes after a large order."""
    send_mail(f"{customer}@example.org", f"How was order {order_id}?")


@tasks.task(queue="accounting", max_attempts=2, retry_delay=2)
def write_invoice(session: Session, order_id: int, country: str, amount: Decimal) -> None:
    """Keep the invoice of an order for an hour."""
    invoice = json.dumps({"amount": str(amount), "vat": f"{amount * VAT[country]:.2f}"})
    tasks.stores.localkv(session).put(f"invoice:{order_id}", invoice.encode(), ttl=3600)


@tasks.task(
    queue="accounting",
    limit=[Limit(name="crm customer", rate=1, period=30, by="customer"), Limit(name="crm", at_once=1, rate=2)],
    expires=600,
)
def update_crm(customer: str) -> None:  # noqa: ARG001  the limit needs it
    """Act as a request to a service with a rate limit and a concurrency limit, for which calls have to wait."""
    time.sleep(0.3)


@tasks.task(queue="shipping", atomic=False)
def ship(session: Session, order_id: int, country: str) -> None:
    """A workflow: pack the parcel, wait for the courier's signal, and tell the customer."""
    steps.run("pack", time.sleep, 0.4)
    steps.run("call the courier", call_courier, session, order_id, country)
    steps.wait("pickup", f"picked-up:{order_id}", timeout=3600)
    steps.run("tell the customer", send_mail, "customer@example.org", f"Order {order_id} is on its way")


def call_courier(session: Session, order_id: int, country: str) -> str:
    """Return the number of the parcel. No courier comes for Switzerland: `qstore signal` helps."""
    if country != "CH":
        pick_up.options(delay=20).send(session, order_id=order_id)
    return f"{country}-{order_id:06}"


@tasks.task(queue="shipping")
def pick_up(session: Session, order_id: int) -> None:
    """Act as the courier, who reports that a parcel was picked up."""
    tasks.signal(session, f"picked-up:{order_id}", {"by": "Speedy Parcels"}, keep=600)


@tasks.task(queue="accounting", atomic=False, max_attempts=1)
def refund(order_id: int) -> None:
    """A workflow that undoes its first two steps if the bank does not pay. A retry from the first step succeeds."""
    steps.options(undo=void_document).run("credit note", issue_document, "credit-note", order_id)
    steps.options(undo=void_document).run("return label", issue_document, "return-label", order_id)
    steps.run("pay back", pay_back, order_id)


def issue_document(kind: str, order_id: int) -> str:
    """Act as a service that issues a document, and return its number."""
    time.sleep(0.1)
    return f"{kind}-{order_id:06}"


def void_document(_number: str) -> None:
    """Act as a service that voids a document."""
    time.sleep(0.1)


@tasks.task(queue="mails")
def send_statement(customer: str) -> None:
    """Send a customer the statement of their account. Each customer who wants it has a schedule."""
    send_mail(f"{customer}@example.org", "Your statement")


@tasks.task(queue="accounting", every=10)
def count_unpaid_orders(session: Session) -> None:
    """Keep the number of unpaid orders in a key."""
    unpaid = session.scalar(select(func.count(Order.id)).where(~Order.paid))
    tasks.stores.localkv(session).put("report:unpaid-orders", str(unpaid).encode())


@tasks.task(queue="accounting", cron="0 4 * * *")
def tidy_up(session: Session) -> None:
    """Delete the paid orders and the dead letters, so that the file does not grow without limit."""
    session.execute(delete(Order).where(Order.paid))
    tasks.stores.transport(session, name="orders").delete_dead_letters()
    for name in tasks.queues:
        tasks.stores.localqueue(session, name=name).delete_dead_letters()


def ask_bank(customer: str, amount: Decimal) -> None:
    """Act as a bank, which declines a payment above the credit limit."""
    time.sleep(0.05)
    if amount > CREDIT_LIMIT:
        raise PaymentDeclined(f"the order is above the credit limit of {customer}")


def pay_back(order_id: int) -> None:
    """Act as a bank that is down at the first request for each order."""
    time.sleep(0.2)
    if next(_requests(f"Refund of order {order_id}")) == 1:
        raise BankUnavailable("the bank is down for maintenance")


def send_mail(to: str, subject: str) -> None:
    """Act as a mail server. For example.net, it refuses a mail until the task has given up, so a retry succeeds."""
    if "@" not in to:
        raise ValueError(f"{to!r} is not a mail address")
    time.sleep(0.1)
    if to.endswith("@example.net") and next(_requests(subject)) <= RECEIPT_ATTEMPTS:
        raise ConnectionRefusedError("mail.example.net is busy, try again later")


@lru_cache(maxsize=10_000)
def _requests(_subject: str) -> Iterator[int]:
    return itertools.count(1)
