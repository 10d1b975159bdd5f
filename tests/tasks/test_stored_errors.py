"""What a later run sees of the error that a step has raised."""

import gc
import json
import subprocess
import sys
import traceback
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from email.message import Message
from enum import Enum, Flag
from http import HTTPStatus
from io import BytesIO
from types import ModuleType, SimpleNamespace
from urllib.error import HTTPError

import pytest
from pydantic import BaseModel, TypeAdapter, ValidationError
from sqlalchemy import create_engine

import qstore
from qstore.common.quoted_values import printable
from qstore.tasks.steps import stored_errors
from tests.support.workflows import failing, pass_sleeps, state_of, workflow


class Reason(Enum):
    FRAUD = object()


class Checks(Flag):
    NAME = 1
    CODE = 2


class Declined(Exception):
    """Its `__init__` has other parameters than its `args`, so pickle could not build it."""

    def __init__(self, *, reason, **details):
        super().__init__(reason, 17)
        vars(self).update(details)


class Refused(Exception):
    pass


def refuse(name):
    raise Refused(name)


def replayed(error):
    return stored_errors.load(stored_errors.dump(error), refuse)


def raised_by(function, *args):
    with pytest.raises(Exception) as caught:  # noqa: PT011  any error is an example
        function(*args)
    return caught.value


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (KeyError("sku"), []),
        (ValueError("nul \0 and \ud800"), []),
        (raised_by(open, "/no/such/file"), ["errno", "strerror", "filename"]),
        (raised_by(b"\xff".decode), ["encoding", "start", "reason"]),
        (raised_by(json.loads, "{"), ["msg", "pos", "doc"]),
        (subprocess.CalledProcessError(3, ["ls", "-l"], "out"), ["returncode", "cmd", "output"]),
        (HTTPError("http://shop.example/", 404, "gone", Message(), BytesIO()), ["code", "status", "reason"]),
        (qstore.Reject("no"), ["reason"]),
        (qstore.InvalidInput("limit", "too high"), []),
        (SystemExit(2), ["code"]),
    ],
    ids=lambda each: type(each).__name__,
)
def test_a_usual_error_keeps_its_class_text_and_attributes(error, attributes):
    kept = replayed(error)

    assert (isinstance(kept, type(error)), type(kept).__name__, str(kept)) == (True, type(error).__name__, str(error))
    assert [getattr(kept, name) for name in attributes] == [getattr(error, name) for name in attributes]
    assert traceback.format_exception_only(kept) == traceback.format_exception_only(error)
    if isinstance(error, HTTPError):
        error.close()


def test_an_error_keeps_its_class_after_a_log_has_hidden_its_values():
    error = Refused("no")
    error.__cause__ = raised_by(TypeAdapter(int).validate_python, "secret")
    logged = printable(error)

    assert (type(logged).__name__, isinstance(logged, Refused)) == ("Refused", False)
    assert type(replayed(error)) is Refused


def test_enums_errors_and_plain_values_stay():
    details = {"at": datetime(2030, 1, 2, tzinfo=UTC), "sum": Decimal("1.50"), "status": HTTPStatus.GONE}
    details |= {"checks": Checks.NAME | Checks.CODE, "items": {"a": [1, None]}, "pair": (Reason.FRAUD, 1)}
    error = Declined(reason=Reason.FRAUD, orig=OSError(5, "I/O"), **details)
    error.__cause__ = KeyError("cause")
    error.add_note("a note")

    kept = replayed(error)

    assert (type(kept), kept.args, kept.__notes__) == (Declined, (Reason.FRAUD, 17), ["a note"])
    assert [(getattr(kept, name), type(getattr(kept, name))) for name in details] == [
        (value, type(value)) for value in details.values()
    ]
    assert (type(kept.orig), kept.orig.errno, repr(kept.__cause__)) == (OSError, 5, "KeyError('cause')")


def test_a_group_is_split_by_the_same_clauses():
    caught = []
    try:
        raise replayed(ExceptionGroup("both", [KeyError("a"), ExceptionGroup("inner", [OSError(5, "I/O")])]))
    except* KeyError as group:
        caught.append(repr(group.exceptions))
    except* OSError as group:
        caught.append(repr(group.exceptions))

    assert caught == ["(KeyError('a'),)", "(ExceptionGroup('inner', [OSError(5, 'I/O')]),)"]


class Order(BaseModel):
    lines: list[int]


def test_a_validation_error_keeps_its_places_and_types():
    error = raised_by(Order.model_validate, {"lines": [1, "{secret}"]})

    kept = replayed(error)

    assert isinstance(kept, ValidationError)
    assert [(each["loc"], each["type"]) for each in kept.errors()] == [(("lines", 1), "int_parsing")]
    assert str(kept) == str(error)


@pytest.mark.postgresql
def test_the_read_only_fields_of_a_driver_stay(url):
    engine = create_engine(url.set(drivername="postgresql+psycopg2"))
    with engine.connect() as connection:
        error = raised_by(connection.exec_driver_sql, "SELECT 1 / 0").orig
    engine.dispose()

    kept = replayed(error)

    assert (isinstance(kept, type(error)), kept.pgcode, str(kept)) == (True, "22012", str(error))


def test_a_response_keeps_its_status_and_the_start_of_its_text_but_no_secret():
    def error_with(text):
        return Declined(reason="http", response=SimpleNamespace(status_code=402, text=text, headers={"key": "secret"}))

    small, large = replayed(error_with('{"code": 7}')), replayed(error_with("ä" * 5000))

    assert (small.response.status_code, small.response.json(), large.response.text) == (402, {"code": 7}, "ä" * 4096)
    assert "secret" not in stored_errors.dump(error_with(""))
    for use in (lambda: small.response.headers, large.response.json):
        with pytest.raises(Refused, match=r"response\.(headers|json)"):
            use()


@pytest.mark.parametrize(
    "use", [bool, len, iter, int, lambda it: it == 1, lambda it: it["a"], lambda it: it.token, lambda it: it()]
)
def test_another_object_can_only_be_printed(use):
    error = Declined(reason="login", client=SimpleNamespace(token="secret"))
    kept = replayed(error)

    assert "secret" not in stored_errors.dump(error)
    assert (f"{kept.client}", "not kept" in repr(vars(kept))) == ("<client: not kept>", True)
    with pytest.raises(Refused, match="client"):
        use(kept.client)


def test_the_text_stays_if_it_needs_an_object_that_does_not():
    class Failed(Exception):
        def __str__(self):
            return f"no answer from {self.args[0].host}"

    kept = replayed(Failed(SimpleNamespace(host="shop")))

    assert (isinstance(kept, Failed), str(kept)) == (True, "no answer from shop")


def test_the_nearest_base_stands_in_for_a_class_that_is_gone_and_nothing_is_imported():
    stored = stored_errors.dump(type("Gone", (Declined,), {"__module__": "this"})(reason="old"))
    gc.collect()

    kept = stored_errors.load(stored, refuse)

    assert (type(kept), kept.args, "this" in sys.modules) == (Declined, ("old", 17), False)


def class_in(module, name, base=Exception):
    return type(name, (base,), {"__module__": module})


def stored_by_earlier_code(create_error):
    """Return the stored form of an error whose classes no longer exist."""
    stored = stored_errors.dump(create_error())
    gc.collect()
    return stored


def test_a_class_that_has_moved_to_another_module_is_found():
    stored = stored_by_earlier_code(lambda: class_in("billing", "Expired", class_in("billing", "CardError"))("old"))
    moved = class_in("errors", "Expired", class_in("errors", "CardError"))

    kept = stored_errors.load(stored, refuse)

    assert type(kept) is moved
    assert kept.args == ("old",)


def test_a_base_that_has_moved_stands_in_for_a_class_that_is_gone():
    stored = stored_by_earlier_code(lambda: class_in("billing", "Stolen", class_in("billing", "BankError"))("old"))
    moved_base = class_in("errors", "BankError")

    assert type(stored_errors.load(stored, refuse)) is moved_base


def test_a_moved_class_that_was_defined_twice_catches_the_error_with_each_definition():
    stored = stored_by_earlier_code(lambda: class_in("billing", "OfFunction")("old"))
    first = class_in("errors", "OfFunction")
    second = class_in("errors", "OfFunction")

    kept = stored_errors.load(stored, refuse)

    assert isinstance(kept, first)
    assert isinstance(kept, second)


def test_a_class_with_the_same_name_and_other_bases_is_not_taken_for_a_moved_class():
    stored = stored_by_earlier_code(lambda: class_in("billing", "Blocked")("old"))
    unrelated = class_in("mail", "Blocked", OSError)

    assert not isinstance(stored_errors.load(stored, refuse), unrelated)


def test_no_class_is_taken_for_a_moved_class_if_two_modules_have_one_that_fits():
    stored = stored_by_earlier_code(lambda: class_in("billing", "Overdrawn")("old"))
    candidates = class_in("errors", "Overdrawn"), class_in("bank", "Overdrawn")

    assert not isinstance(stored_errors.load(stored, refuse), candidates)


def test_a_class_of_a_package_that_is_only_not_imported_has_not_moved(tmp_path, monkeypatch):
    (tmp_path / "lazy_vendor.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    stored = stored_by_earlier_code(lambda: class_in("lazy_vendor.errors", "Missing")("old"))
    unrelated = class_in("shop", "Missing")

    assert not isinstance(stored_errors.load(stored, refuse), unrelated)


@pytest.mark.parametrize("module", ["pdf", "printing.pdf"])
@pytest.mark.parametrize(
    ("source", "has_moved"),
    [
        ("class Jam(Exception): ...", False),
        ("from lazy_shop.mail import Jam", True),
        ("Jam = type('Jam', (Exception,), {})", False),
        ("Jam = mail.Jam", True),
        ("", True),
        (None, True),
    ],
)
def test_a_class_has_moved_only_if_its_unimported_module_no_longer_defines_it(
    tmp_path, monkeypatch, module, source, has_moved
):
    package = ModuleType("lazy_shop")
    package.__path__ = [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "lazy_shop", package)
    (tmp_path / "printing").mkdir()
    path = tmp_path / module.replace(".", "/")
    if source is None:
        (path / "__pycache__").mkdir(parents=True)
    else:
        path.with_suffix(".py").write_text(source)
    stored = stored_by_earlier_code(lambda: class_in(f"lazy_shop.{module}", "Jam")("old"))
    namesake = class_in("lazy_shop.mail", "Jam")

    assert isinstance(stored_errors.load(stored, refuse), namesake) == has_moved
    assert [name for name in sys.modules if name.startswith("lazy_shop.")] == []


def test_an_enum_that_has_moved_is_found_by_its_name_and_its_member():
    def enum_in(module, members):
        return Enum("CardState", members, module=module)

    stored = stored_by_earlier_code(lambda: Declined(reason=enum_in("billing", "EXPIRED").EXPIRED))
    moved = enum_in("errors", "EXPIRED")
    unrelated = enum_in("game", "DEALT")

    reason = stored_errors.load(stored, refuse).args[0]

    assert reason is moved.EXPIRED
    assert not isinstance(reason, unrelated)


def test_a_class_inside_the_task_catches_the_error_of_an_earlier_run(each_app):
    app = each_app

    @workflow(app, max_attempts=1)
    async def pay(flow):
        class Local(Exception):
            pass

        with suppress(Local):
            await flow.run("card", failing(app.calls, "card", Local()))
        await flow.sleep("pause", 60)

    sent = pay.send(app.engine)
    pass_sleeps(app)

    assert (app.calls, state_of(app, sent)) == (["card"], "succeeded")


@pytest.mark.slow
def test_the_use_of_an_object_that_was_not_kept_makes_a_dead_letter_that_names_it(each_app):
    app = each_app

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", Declined(reason="", card=SimpleNamespace(is_old=True))))
        except Declined as error:
            if getattr(vars(error)["card"], "is_old", False):
                await flow.sleep("pause", 60)

    sent = pay.send(app.engine)
    pass_sleeps(app)

    assert (state_of(app, sent), app.tasks.status(app.engine, sent).attempts) == ("dead", 1)
    assert "`card.is_old` of the error of the step 'card'" in app.reasons()[0]
