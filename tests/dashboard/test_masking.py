"""Which texts of JSON the dashboard masks."""

import json

import pytest

from qstore.dashboard.masking import MASK, is_secret, masked, reveals_secret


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


def test_a_group_reveals_a_secret_that_it_is_made_of():
    payload = '{"api_key": "0123456789", "token": "a", "user": "ada"}'
    assert reveals_secret("a", payload)
    assert reveals_secret("tenant:0123456789", payload)
    assert not reveals_secret("ada", payload)
