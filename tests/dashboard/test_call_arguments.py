"""The arguments of a call in one line."""

from qstore.dashboard.call_arguments import LONGEST_IN_LINE, pairs
from qstore.dashboard.masking import MASK

LONG = "x" * 2 * LONGEST_IN_LINE


def test_a_long_argument_is_cut():
    assert pairs({"body": LONG, "number": 7}) == f'body="{LONG[: LONGEST_IN_LINE - 1]}… number=7'


def test_a_secret_is_masked_also_if_the_cut_is_within_it():
    assert pairs({"login": {"password": LONG}}) == f'login={{"password": "{MASK}"…'
