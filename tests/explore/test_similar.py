"""Errors that differ only in ids, numbers or addresses count as one."""

import pytest
from sqlalchemy.orm import DeclarativeBase, sessionmaker

import qstore
from qstore.explore.rows.similar import shape_of
from tests.support.cli_runner import run
from tests.support.dashboard_pages import browsing

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("one", "other", "are_similar"),
    [
        ("order 7 took 1.5 s", "order 1,234 took 20 s", True),
        ("no user abcdefab-12ab-4cde-8fab-abcdefabcdef", "no user 0b9e1c52-77aa-4cde-8fab-0123456789ab", True),
        ("<ann@example.org> is full", "<bob.b+x@mail.example.com> is full", True),
        ("10.0.0.7:5432 refused", "fe80::1 refused", True),
        ("GET https://example.org/a?b=c failed", "GET http://example.com failed", True),
        ("UNIQUE\n[parameters: ('a',)]", "UNIQUE\n[parameters: ('b',)]", True),
        ("DETAIL:  Key (name)=(ann) already exists", "DETAIL:  Key (name)=(bob) already exists", True),
        ("1 validation error\nprice", "1 validation error\nemail", False),
        ("KeyError: 'price'", "KeyError: 'email'", False),
        ("Http404: order 1", "Http500: order 1", False),
        ("order 1 has no card", "order 1 is cancelled", False),
    ],
)
def test_which_errors_are_similar(one, other, are_similar):
    assert (shape_of(one) == shape_of(other)) is are_similar


def test_an_error_with_ids_is_the_most_frequent_one(empty_engine, monkeypatch):
    monkeypatch.setattr("qstore.dashboard.checkup.examine", lambda *_, **__: [])
    monkeypatch.setattr("qstore.explore.browse.listing.MOST_REASONS", 1)

    class Base(DeclarativeBase):
        pass

    tasks = qstore.Tasks(Base)

    @tasks.task(max_attempts=1)
    def fail(why: str) -> None:
        raise RuntimeError(why)

    Base.metadata.create_all(empty_engine)
    reasons = ["no route", "no route", *(f"503 for order {id}" for id in (9, 10, 11))]
    fail.send_many(empty_engine, [{"why": why} for why in reasons])
    tasks.worker(sessionmaker(empty_engine)).drain()
    pattern = "RuntimeError: 503 for order …"
    with qstore.open_view(empty_engine) as view:
        for counts in (
            view.browse.errors(),
            view.dead_letters().by_error(),
            view.browse.dead_matches("default").errors,
        ):
            assert [(each["pattern"], each["count"]) for each in counts] == [
                (pattern, 3),
                ("RuntimeError: no route", 2),
            ]
        assert len(view.dead_letters().by_reason()) == 4
    with browsing(empty_engine) as visit:
        assert f"3 of them with: {pattern}" in visit("./").text
        assert sorted(visit(visit("failures").link(pattern)).ids) == [3, 4, 5]
        assert "“RuntimeError: 503 for order ” 3 " in visit("dead-letters").text
    assert pattern in run("dead-letters", empty_engine.url.render_as_string(hide_password=False), "--count")
    assert any(pattern in str(finding) for finding in qstore.doctor(empty_engine))
