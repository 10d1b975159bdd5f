"""`after=` refuses a call that another transaction has sent, and has not ended yet."""

import copy
import pickle

import pytest

import qstore
from tests.support.workflows import state_of
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.running import in_session

pytestmark = pytest.mark.slow

REFUSED = "after: expected calls that are committed or in the same transaction"


@mysql_in_ci("each_app")
@pytest.mark.parametrize("listed", [lambda call: call, lambda call: [call], lambda call: iter([call])])
def test_a_send_on_the_engine_is_refused_until_the_commit(each_app, listed):
    app = each_app
    record = app.recorder()

    def send_both(session):
        payment = record.send(session, "payment")
        after_payment = record.options(after=listed(payment))
        with pytest.raises(qstore.InvalidInput, match=REFUSED):
            after_payment.send(app.engine, "refused")
        with pytest.raises(qstore.InvalidInput, match=REFUSED):
            after_payment.send_many(app.engine, [{"value": "refused"}])
        after_payment.send(session, "receipt")
        session.commit()
        after_payment.send(app.engine, "shipment")

    in_session(app, send_both)
    app.drain()
    assert app.calls[0] == "payment"
    assert sorted(app.calls[1:]) == ["receipt", "shipment"]


def test_another_session_is_refused_also_at_its_commit(app):
    record = app.recorder()
    with app.engine.connect() as connection, app.sessions() as other:
        after_payment = record.options(after=record.send(connection, "payment"))
        with pytest.raises(qstore.InvalidInput, match=REFUSED):
            after_payment.send(other)
        after_payment.send_on_commit(other)
        with pytest.raises(qstore.InvalidInput, match=REFUSED):
            other.commit()
    assert app.waiting() == []


def test_a_skipped_duplicate_is_refused_too(app):
    record = app.recorder()
    with app.sessions() as session:
        record.options(unique="payment").send(session)
        duplicate = record.options(unique="payment").send(session)
        assert not duplicate.is_new
        with pytest.raises(qstore.InvalidInput, match=REFUSED):
            record.options(after=duplicate).send(app.engine)


def test_sessions_that_share_the_connection_of_a_test_are_one_transaction(app):
    record = app.recorder()
    with app.engine.connect() as connection, connection.begin():
        with app.sessions(bind=connection) as first:
            payment = record.send(first)
            first.commit()
        with app.sessions(bind=connection) as second:
            assert record.options(after=payment).send(second).is_new


def test_a_connection_with_autocommit_has_no_open_transaction(app):
    record = app.recorder()
    with app.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        shipment = record.options(after=record.send(connection)).send(app.engine)
    assert state_of(app, shipment) == "queued"


def test_a_sent_can_still_be_copied_and_compared(app):
    with app.sessions() as session:
        payment = app.recorder().send(session)
        assert copy.deepcopy(payment) == payment
        assert pickle.loads(pickle.dumps(payment)) == qstore.Sent("default", payment.id)
