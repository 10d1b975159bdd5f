"""The arguments of a call in one line."""

from qstore.common.masking import MASK
from qstore.dashboard.call_arguments import LONGEST_MASKED, WIDTH, pairs

LONG = "x" * 2 * LONGEST_MASKED


def test_each_long_argument_is_cut_by_itself():
    line = pairs({"subject": LONG, "body": LONG, "number": 7})
    assert len(line) <= WIDTH
    assert 'x… body="x' in line
    assert line.endswith("x… number=7")


def test_a_secret_is_masked_also_if_the_cut_is_within_it():
    assert pairs({"login": {"password": LONG}}) == f'login={{"password": "{MASK}"…'
