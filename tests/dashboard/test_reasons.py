"""Dead letters with the errors of real applications: long ones, and those with values or several lines."""

from urllib.parse import quote

import pytest

from qstore.activity.records import Attempt
from qstore.explore.rows import limits
from tests.support.dashboard_pages import Shop, browsing
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]


def test_errors_that_differ_in_a_value_are_one_group_without_other_errors(shop):
    for id in (10, 11, 12):
        shop.add_dead_letters(1, f"LookupError: order {id} has no card")
        shop.add_dead_letters(1, f"IntegrityError: UNIQUE\n[parameters: ({id},)]")
    shop.add_dead_letters(1, "LookupError: order 13 is cancelled")
    with browsing(shop.engine) as visit:
        page = visit("dead-letters")
        assert [text for _, text in page.links].count("Retry all") == 3
        assert "\\n" not in page.text
        assert visit(page.link("IntegrityError: UNIQUE [parameters: (10,)]")).ids == [2, 4, 6]
        apart = visit(page.link("LookupError: order 10 has no card"))
        assert [text for _, text in apart.links].count("Retry all") == 3
        result = visit(visit(apart.link("Retry all 3")).forms[0], "POST")
    assert result.ids == [2, 4, 6, 7]


@pytest.mark.parametrize(
    ("start", "show_payloads"), [("ошибка " * 280, True), ("Key (name)=", False)], ids=["long", "hidden"]
)
def test_an_error_that_an_address_cannot_contain_is_chosen_exactly(shop, start, show_payloads):
    shop.add_dead_letters(2, f"{start}a")
    shop.add_dead_letters(1, f"{start}b")
    with browsing(shop.engine, show_payloads=show_payloads) as visit:
        page = visit("dead-letters")
        confirmation = visit(page.link("Delete all"))
        assert max(len(address) for address in (*dict(page.links), *confirmation.forms)) < 1000
        assert visit(confirmation.forms[0], "POST").ids == [3]
        assert visit(confirmation.forms[0], "POST").ids == [3]


def test_a_search_for_failures_leads_to_dead_letters_whose_error_has_several_lines(shop):
    for id in (1, 2):
        shop.add_dead_letters(1, f"IntegrityError: UNIQUE\n[SQL: INSERT]\n[parameters: ({id},)]")
    shop.add_dead_letters(1, "Timeout")
    error = "IntegrityError: UNIQUE [SQL: INSERT] [parameters: hidden]"
    shop.activity.record_many([Attempt("mails", 1, None, "welcome", 1, "dead-lettered", "w", 0.1, error)])
    with browsing(shop.engine) as visit:
        for search in (visit("failures").link(error), "failures?error=UNIQUE+[SQL:+INSERT]"):
            assert visit(visit(search).link("Show those with this error")).ids == [1, 2]
        shop.mails.redrive()
        assert visit(search).link("Show those with this error") is None


def test_a_group_of_similar_errors_counts_also_the_rare_ones(shop, monkeypatch):
    monkeypatch.setattr(limits, "CAP", 3)
    for reason in (*(f"KeyError: {id}" for id in range(5)), "Timeout"):
        shop.add_dead_letters(1, reason)
    with browsing(shop.engine) as visit:
        page = visit("dead-letters")
        assert "“KeyError: ” 5 " in page.text
        assert "Not in these groups: 1 dead letter " in page.text
        assert "Retried 6 calls" in visit(visit(page.link("Retry all 6")).forms[0], "POST").text


def test_a_group_that_no_search_separates_from_other_errors_has_no_buttons(shop):
    for reason in ("order 1 failed", "order 2 failed", "order 3 failed twice"):
        shop.add_dead_letters(1, reason)
    with browsing(shop.engine) as visit:
        page = visit("dead-letters")
        assert "choose among them. 2 " in page.text
        assert [text for _, text in page.links].count("Delete all") == 1
        assert [text for _, text in visit(page.link("order 1 failed")).links].count("Delete all") == 3


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_a_search_skips_the_hidden_part_of_an_error(empty_engine):
    shop = Shop(empty_engine)
    for error in ("Dürer [parameters: ('visa4111',)]", "Key (card)=(visa4111) exists", "No visa"):
        shop.add_dead_letters(1, error)
        shop.add_failures(1, error)
    matches = {"visa": 1, "visa4": 0, "Dürer [parameters: ": 1, "Dürer [parameters: (": 0, "(card)=": 1, "exists": 0}
    with browsing(empty_engine, show_payloads=False) as visit:
        for part, count in matches.items():
            assert len(visit(f"dead-letters?reason={quote(part)}").ids) == count, part
            assert len(visit(f"failures?error={quote(part)}").ids) == count, part
        visit(f"dead-letters?exact_reason={quote('Key (card)=(visa4111) exists')}", status=403)
        confirmation = visit("confirm?action=delete-dead&queue=mails&reason=visa")
        assert "Delete 1 dead letter?" in confirmation.text
        assert visit(confirmation.forms[0], "POST").ids == [1, 2]
    with browsing(empty_engine) as visit:
        assert len(visit("failures?error=visa4").ids) == 2
