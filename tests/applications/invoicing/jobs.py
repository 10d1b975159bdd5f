"""The eight jobs. The port has changed only their decorators, `.delay()` and `self.retry()`."""

from flask import current_app
from sqlalchemy import delete, select
from sqlalchemy.exc import IntegrityError

import qstore

from .models import Customer, Invoice, Line, Payment, db, tasks

MAX_RETRIES = 2


def find_invoice(number: str) -> Invoice:
    invoice: Invoice = db.session.scalars(select(Invoice).filter_by(number=number)).one()
    return invoice


def call_service(subject: str) -> str:
    answer: str = current_app.extensions["service"].request(subject)
    return answer


@tasks.task
def create_invoice(number: str, amounts: list[str]) -> None:
    invoice = Invoice(number=number).save()
    for amount in amounts:
        Line(invoice_id=invoice.id, cents=int(amount)).save()
    invoice.status = "open"
    invoice.save()


@tasks.task
def import_payments(statement: str, entries: list[tuple[str, str]], books: bool = False) -> None:
    for reference, amount in entries:
        try:
            db.session.add(Payment(statement=statement, reference=reference, cents=int(amount)))
            db.session.commit()
            if books:
                book_invoice.send(db.session, reference)  # where `.delay()` stood
        except IntegrityError:  # an earlier statement had this payment
            db.session.rollback()


@tasks.task
def render_invoice(number: str) -> None:
    invoice = find_invoice(number)
    invoice.status = "processing"
    db.session.commit()
    invoice.document = call_service(invoice.number)
    invoice.status = "done"
    db.session.commit()


@tasks.task
def charge_invoice(number: str) -> None:
    invoice = find_invoice(number)
    try:
        db.session.add(Payment(statement=number, reference=number, cents=100))
        db.session.flush()
        call_service(number)
        invoice.status = "paid"
        db.session.commit()
    except Exception as error:
        db.session.rollback()
        invoice.status = "failed"
        invoice.error = str(error)
        db.session.commit()
        raise


@tasks.task(max_attempts=MAX_RETRIES + 1)
def book_invoice(number: str, shows_retries: bool = False) -> None:
    invoice = find_invoice(number)
    try:
        call_service(number)
    except ConnectionError as error:
        db.session.rollback()
        message = qstore.current_message()
        assert message is not None
        if message.attempt > MAX_RETRIES:  # was: self.request.retries >= self.max_retries
            invoice.status = "failed"
            db.session.commit()
            raise
        if shows_retries:
            invoice.status = "retrying"
            db.session.commit()
        raise qstore.Retry(delay=0) from error  # was: self.retry(exc=error, countdown=0)
    invoice.status = "booked"
    db.session.commit()


@tasks.task
def approve_invoice(number: str, sends_first: bool) -> None:
    invoice = find_invoice(number)
    invoice.status = "approved"
    if sends_first:
        render_invoice.send(db.session, number)
        db.session.commit()
    else:
        db.session.commit()
        render_invoice.send(db.session, number)  # where `.delay()` stood
    call_service(f"chat-{number}")


@tasks.task
def assign_customer(number: str, email: str) -> None:
    try:
        customer = Customer(email=email).save()
    except IntegrityError:
        db.session.rollback()
        customer = db.session.scalars(select(Customer).filter_by(email=email)).one()
    invoice = find_invoice(number)
    invoice.customer_id = customer.id
    invoice.save()


@tasks.task
def delete_drafts(prefix: str, at_most: int) -> None:
    is_draft = Invoice.number.startswith(prefix) & (Invoice.status == "draft")
    drafts = db.session.scalars(select(Invoice).where(is_draft)).all()
    for draft in drafts:
        db.session.execute(delete(Line).filter_by(invoice_id=draft.id))
        db.session.delete(draft)
    if len(drafts) > at_most:
        current_app.logger.warning("Refusing to delete %d drafts", len(drafts))
        return
    db.session.commit()
