"""The limit of a result counts the bytes of its UTF-8."""

import pytest

from qstore import PayloadTooLarge, steps
from qstore.tasks.arguments.parameters import Parameters
from tests.support.application import Application
from tests.tasks.kinds import mysql_in_ci

TEXT = "я" * 30_000 + "🙂\0"
"""60 kB of UTF-8, but 180 kB with JSON's escapes."""


def translate() -> str:
    return TEXT


@pytest.mark.slow
@mysql_in_ci("app")
def test_a_text_within_the_limit_is_replayed_and_kept(app: Application) -> None:
    @app.task(keep_result=600, atomic=False)
    def publish() -> str:
        text = steps.run("translate", translate)
        steps.sleep("pause", 10)
        return text

    call = publish.send(app.engine)
    app.drain()
    app.clock.advance(11)
    app.drain()

    assert publish.result(app.engine, call) == TEXT


def test_the_error_has_the_size_in_utf8() -> None:
    with pytest.raises(PayloadTooLarge) as raised:
        Parameters.of_result(translate).encode_result("я" * 100, at_most=200)

    assert raised.value.size == 200 + len('{"data": {"return": ""}}')


def test_a_result_that_an_earlier_release_has_escaped_is_read() -> None:
    assert Parameters.of_result(translate).decode_result(rb'{"data": {"return": "\u044f"}}') == "я"
