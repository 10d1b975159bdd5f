"""JSON that a person has typed."""

import pytest

from qstore import InvalidInput
from qstore.serialization.user_input import parse_json


@pytest.mark.parametrize(("text", "advice"), [("yes", "double quotes"), ("1 2", "one value")])
def test_the_error_says_what_to_type(text, advice):
    with pytest.raises(InvalidInput, match=advice):
        parse_json("value", text)
