"""Random operands for `contains`."""

from random import Random
from typing import Any

OTHER_SHAPES = [
    *([], {}, [[]], [{}], [None], [1], [True], ["1"], [[1]], [[1], [2]], ["age"], [{"age": 9}], {"a": 1}),
    *({"age": [9]}, {"age": "9"}, {"age": None}, {"sizes": 1}, [{"sizes": 1}], [[{"sku": "Ann"}]], [{"gift": 1}]),
    *({"tags": "rain"}, {"lines": {"sku": "Ann"}}, {"ok": 1}, {"user": []}, {"tags": {}}),
]
"""Operands that resemble a stored value, but have other brackets or other types."""


def random_part(chance: Random, value: Any) -> Any:
    """Return a value of the same shape, in which each list and each object has lost some members, and its order."""
    if not isinstance(value, list | dict):
        return value
    fewest = 1 if value and chance.random() < 0.85 else 0
    members = chance.sample(list(value), chance.randint(fewest, min(len(value), 2)))
    if isinstance(value, dict):
        return {key: random_part(chance, value[key]) for key in members}
    return [random_part(chance, item) for item in members]
