"""Which texts of JSON the dashboard masks."""

import json

import pytest

from qstore.common.masking import MASK, is_secret, without_url_secrets
from qstore.dashboard.masking import masked, reveals_secret


def test_names_of_secrets_in_each_spelling():
    secrets = "password new_password2 PASSWD client_secret resetToken api_key apiKey X-Api-Key Authorization Set-Cookie"
    assert [name for name in f"{secrets} auth basicAuth db_pass credentials".split() if not is_secret(name)] == []
    assert [name for name in ("author", "passenger", "key", "tokenizer", "secretary", "") if is_secret(name)] == []


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ('{"password": "a\\"b", "user": "ada"}', '{"password": "*", "user": "ada"}'),
        ('{"max_tokens":100,"token":null,"n":1.10,"m":"a"}', '{"max_tokens":100,"token":null,"n":1.10,"m":"a"}'),
        ('[{"a": {"token": "x"}}, "y"]', '[{"a": {"token": "*"}}, "y"]'),
        ('{"tokens": ["x", {"a": "y", "b": "z"}], "c": "d"}', '{"tokens": ["*", {"a": "*", "b": "*"}], "c": "d"}'),
        ('[["Authorization", "Bearer a"], ["b", "c"]]', '[["Authorization", "*"], ["b", "c"]]'),
        ('{"body": "{\\"token\\": \\"x\\"}"}', '{"body": "{\\"token\\": \\"*\\"}"}'),
        ('{"unique": "qstore:unique:default:mail:x"}', '{"unique": "*"}'),
        ("no JSON ]}, at all", "no JSON ]}, at all"),
    ],
)
def test_only_the_texts_of_secret_fields_change(stored, shown):
    assert masked(stored) == shown.replace("*", MASK)


def test_json_that_is_cut_off_anywhere_shows_no_part_of_a_secret():
    inner = {"token": 'Zä"Z', "secrets": ["Z", {"a": "Z"}]}
    stored = json.dumps({"data": inner, "body": json.dumps(inner)})
    assert [end for end in range(len(stored) + 1) if "Z" in masked(stored[:end])] == []


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("postgresql://ada:p@ss@db:5432/shop", "postgresql://*@db:5432/shop"),
        (
            "Max retries with url: /v1?apiKey=abc&page=2 (Caused by",
            "Max retries with url: /v1?apiKey=*&page=2 (Caused by",
        ),
        ("<a href='https://a.example/?id=7&amp;otp=123456'>", "<a href='https://a.example/?id=7&amp;otp=*'>"),
        ("https://a.example/#access_token=abc", "https://a.example/#access_token=*"),
        ("token=abc&page=2", "token=*&page=2"),
        ("/login?next=/reset?token=abc", "/login?next=/reset?token=*"),
        ("Write to ada@shop.example at https://shop.example/@ada?token=", None),
    ],
)
def test_logins_and_secret_parameters_are_masked_in_errors_and_in_each_payload(stored, shown):
    expected = stored if shown is None else shown.replace("*", MASK)
    assert without_url_secrets(stored) == expected
    assert masked(stored) == expected
    assert json.loads(masked(json.dumps({"body": stored}))) == {"body": expected}


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("https://a.example/reset/MQ/c3x1ab-0123456789abcdef/", "https://a.example/reset/MQ/*/"),
        ("HTTP://a.example/c?k=abcdefgh/ijklmnop/Q==&page=2 now", "HTTP://a.example/c?k=*&page=2 now"),
        ("https://a.example/#/confirm/abcdefghijklmnopQ", "https://a.example/#/confirm/*"),
        ("https://a-very-long-name-2027.example/0123456789abcdef/red-wool-winter-jacket", None),
        ("s3://bucket/0123456789abcdef0123", None),
    ],
)
def test_random_parts_of_web_addresses_are_masked_only_in_payloads(stored, shown):
    expected = stored if shown is None else shown.replace("*", MASK)
    assert without_url_secrets(stored) == stored
    for written in (json.dumps([stored]), json.dumps([stored]).replace("/", "\\/")):
        assert json.loads(masked(written)) == [expected]


def test_a_url_that_is_cut_off_anywhere_shows_no_part_of_a_secret():
    text = f"amqp://ada:ZZZ@host/ https://a.example/reset/{'Z' * 20}?token=ZZ"
    for stored in (text, json.dumps({"body": text}), json.dumps({"body": json.dumps([text])})):
        assert [end for end in range(len(stored) + 1) if "Z" in masked(stored[:end], is_cut=True)] == []


def test_a_group_reveals_a_secret_that_it_is_made_of():
    payload = '{"api_key": "0123456789", "token": "a", "user": "ada"}'
    assert reveals_secret("a", payload)
    assert reveals_secret("tenant:0123456789", payload)
    assert not reveals_secret("ada", payload)
