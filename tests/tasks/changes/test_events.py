"""Which changes send calls, and with which arguments."""

import pytest
from sqlalchemy import event, update
from sqlalchemy.orm import Session

import qstore
from tests.tasks.changes.shop import Gift, Order, OrderLine, Page, in_shop, line, page, state

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql")]


@pytest.mark.parametrize(
    "changed", ["state", Order.state, ["tags", Order.state], True], ids=["name", "attribute", "list", "any"]
)
@in_shop
def test_a_new_value_sends_one_call_for_each_transaction(shop, changed):
    shop.on(state, changed=changed)
    row = Order(id=1)
    assert shop.commit(row) == []
    for value in ("paid", "shipped"):
        row.state = value
        shop.session.flush()
    assert shop.commit() == [("state", 1, "shipped")]
    shop.session.refresh(row)
    row.state = "shipped"
    assert shop.commit() == []
    row.total = 5
    assert shop.commit() == ([("state", 1, "shipped")] if changed is True else [])
    assert shop.warnings() == []


@in_shop
def test_an_expired_attribute_always_changes_and_is_not_loaded(shop):
    shop.on(changed="state")
    shop.commit(row := Order(id=1))
    statements = shop.statements()
    row.state = "new"
    assert statements == []
    assert shop.commit() == [("order", 1)]


@pytest.mark.parametrize("value", ["new!", Order.state + "!"], ids=["value", "expression"])
@in_shop
def test_expressions_and_listeners_change_columns(shop, value):
    def listener(_mapper, _connection, target):
        target.state = value

    shop.on(state, changed="state")
    shop.commit(first := Order(id=1), second := Order(id=2))
    first.state = value
    assert shop.commit() == [("state", 1, "new!")]
    event.listen(Order, "before_update", listener)
    try:
        second.total = 1
        assert shop.commit() == [("state", 2, "new!")]
    finally:
        event.remove(Order, "before_update", listener)


@pytest.mark.parametrize("flushes", [True, False])
@in_shop
def test_the_events_of_a_row_are_merged(shop, flushes):
    session = shop.session
    for name in ("created", "changed", "deleted"):
        shop.on(state, name=name, **{name: True})
    session.add_all([kept := Order(id=1), gone := Order(id=2)])
    session.flush()
    kept.state = "paid"
    session.delete(gone)
    assert shop.commit() == [("created", 1, "paid")]
    session.delete(kept)
    if flushes:
        session.flush()
    assert shop.commit(Order(id=1, state="again")) == [("deleted", 1, "paid"), ("created", 1, "again")]


@in_shop
def test_parameters_get_the_stored_values_in_an_ordinary_message(shop):
    def read(session: Session, id: int, order_state: str, doubled: int, cents: int, other: int = 0) -> None: ...

    task = shop.on(read, created=True)
    shop.session.add(Order(id=1))
    shop.session.execute(update(Order).values(total=4).execution_options(synchronize_session=False))
    task.send_on_commit(shop.session, 1, "new", 8, 400)
    shop.session.commit()
    by_hand, by_change = shop.app.waiting()
    assert by_change.payload == by_hand.payload


@pytest.mark.parametrize("values", [{"tags": [1]}, {"tags": ["x" * 2**21]}], ids=["type", "size"])
@in_shop
def test_a_value_that_does_not_fit_fails_each_commit(shop, values):
    def read(state: str, tags: list[str]) -> None: ...

    shop.on(read, created=True)
    shop.session.add(Order(id=1, **values))
    for _ in range(2):
        with pytest.raises(qstore.InvalidInput):
            shop.session.commit()
    shop.session.rollback()
    assert shop.commit() == shop.stored() == []


@in_shop
def test_where_only_filters(shop):
    shop.on(created=True, changed="state", deleted=True, where=(Order.total > 0) & Order.lines.any())
    rows = [Order(id=1, lines=[OrderLine(number=1)]), Order(id=2, total=1)]
    assert shop.commit(*rows) == []
    rows[0].total = 1
    assert shop.commit() == []
    rows[0].state = rows[1].state = "paid"
    assert shop.commit() == [("order", 1)]
    for row in rows:
        shop.session.delete(row)
    assert shop.commit() == [("order", 1)]


@in_shop
def test_unique_merges_the_calls_of_several_rows_and_models(shop):
    task = shop.on(created=True, options={"unique": "1"})
    assert shop.tasks.on(OrderLine, created=True, options=lambda order_id: {"unique": str(order_id)})(task) is task
    rows = [Order(id=key, lines=[OrderLine(number=1), OrderLine(number=2)]) for key in (1, 2)]
    assert shop.commit(*rows) == [("order", 1), ("order", 2)]


@in_shop
def test_subclasses_count(shop):
    def gift(gift_id: int, greeting: str) -> None: ...

    shop.on(created=True, changed=True, deleted=True)
    shop.on(gift, Gift, created=True)
    row = Gift(id=2)
    assert shop.commit(Order(id=1), row) == [("order", 1), ("order", 2), ("gift", 2, "")]
    row.greeting = "hello"
    assert shop.commit() == [("order", 2)]
    shop.session.delete(row)
    assert shop.commit() == [("order", 2)]
    assert shop.warnings() == []


@in_shop
def test_changed_composite_keys_orphans_and_cascades_count(shop):
    shop.on(line, OrderLine, changed=True, deleted=True)
    shop.commit(row := Order(id=1, lines=[first := OrderLine(number=1), OrderLine(number=2)]))
    for number in (5, 7):
        first.number = number
        shop.session.flush()
    assert shop.commit() == [("line", 1, 7)]
    row.lines.remove(first)
    assert shop.commit() == [("line", 1, 7)]
    shop.session.delete(row)
    assert shop.commit() == [("line", 1, 2)]
    assert shop.warnings() == []


@in_shop
def test_eager_defaults_hide_no_event(shop):
    for name in ("created", "changed"):
        shop.on(page, Page, name=name, **{name: True})
    row = Page(id=1)
    assert shop.commit(row) == [("created", 1)]
    row.id = 2
    assert shop.commit() == [("changed", 2)]
    assert shop.warnings() == []


@pytest.mark.filterwarnings("ignore:New instance .* conflicts with persistent instance")
@in_shop
def test_a_new_row_can_take_the_former_key_of_another_in_one_flush(shop):
    shop.commit(row := Order(id=1))
    for name in ("created", "changed", "deleted"):
        shop.on(name=name, **{name: True})
    shop.session.refresh(row)
    row.id = 2
    assert sorted(shop.commit(Order(id=1))) == [("changed", 2), ("created", 1)]


@in_shop
def test_an_integer_key_can_be_given_as_text(shop):
    if shop.session.get_bind().driver == "asyncpg":
        pytest.skip("asyncpg refuses text for an integer")
    for name in ("created", "changed"):
        shop.on(name=name, **{name: True})
    shop.session.add(Order(id="30"))
    shop.session.flush()
    shop.session.get_one(Order, 30).total = 1
    assert shop.commit() == [("created", 30)]
    assert shop.warnings() == []
