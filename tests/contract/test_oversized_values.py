"""A typed value that is too large is refused before it is read back, which would take much longer."""

from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, computed_field

from qstore import LocalKvRepository, LocalQueueRepository, PayloadTooLarge


class Report(BaseModel):
    @computed_field
    def text(self) -> str:
        return "x" * 2**20


class StrictReport(Report, extra="forbid"):
    """It can be read back only without its computed field."""


def test_a_value_that_is_too_large_is_not_read_back(tmp_path):
    read: list[str] = []
    text_type = Annotated[str, AfterValidator(lambda text: read.append(text[0]))]
    with LocalKvRepository.open(tmp_path) as kv, pytest.raises(PayloadTooLarge):
        kv.topic("room", text_type).publish("x" * 2**20)
    with LocalQueueRepository.open(tmp_path) as queue, pytest.raises(PayloadTooLarge):
        queue.typed(text_type).send("x" * 2**20)
    assert read == []


def test_a_computed_field_counts_only_if_it_is_stored(tmp_path):
    with LocalKvRepository.open(tmp_path) as kv:
        kv.topic("room", StrictReport).publish(StrictReport())
        with pytest.raises(PayloadTooLarge):
            kv.topic("room", Report).publish(Report())
