"""After random changes of signatures, `tasks.unreadable` reports exactly the calls that a worker cannot decode."""

from datetime import date
from decimal import Decimal
from inspect import Parameter, Signature
from random import Random
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import AfterValidator, BaseModel

from tests.support.application import message
from tests.support.seeds import seeds_of


class Price(BaseModel):
    cents: int


class PriceInCurrency(BaseModel, extra="forbid"):
    cents: int
    currency: str


VALUES: dict[Any, list[Any]] = {
    int: [0, 1, 2, 2**70],
    str: ["1", "pear", "2030-01-31", "é"],
    bool: [True],
    float | None: [None, 1.5, 2.0],
    date: [date(2030, 1, 31)],
    Literal[1, 2]: [1, 2],
    list[int]: [[], [1]],
    Price: [Price(cents=1)],
    PriceInCurrency: [PriceInCurrency(cents=1, currency="EUR")],
    Annotated[int, AfterValidator(lambda number: number * number // number)]: [1],  # 0 raises ZeroDivisionError
    Any: [UUID(int=1), Decimal(1), {"cents": 1}],
}


def random_parameter(random, name):
    default = random.choice([Parameter.empty, None])
    return Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=random.choice(list(VALUES)))


def random_arguments(random, parameters):
    given = [parameter for parameter in parameters if parameter.default is Parameter.empty or random.random() < 0.5]
    return {parameter.name: random.choice(VALUES[parameter.annotation]) for parameter in given}


def changed(random, parameters):
    first, *others = parameters
    retyped = [random_parameter(random, first.name), *others]
    renamed = [first.replace(name="renamed"), *others]
    required = [first.replace(default=Parameter.empty), *others]
    added = [*parameters, random_parameter(random, "added")]
    collected = [*others, Parameter("more", Parameter.VAR_KEYWORD)]
    return random.choice([retyped, retyped, retyped, renamed, required, added, collected, others])


def register(app, parameters, **options):
    def function(**_):
        app.calls.append(message().ref)

    vars(function)["__signature__"] = Signature(parameters)
    return app.task(**options)(function)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds_of(range(2)))
def test_the_check_and_the_worker_agree(each_app, seed):
    random = Random(seed)
    old = each_app
    new = old.next_release()
    sent = []
    for number in range(40):
        name = f"task {number}"
        parameters = [random_parameter(random, letter) for letter in "abc"[: random.randint(1, 3)]]
        arguments = [random_arguments(random, parameters) for _ in range(3)]  # so all calls are among the examples
        sent += register(old, parameters, name=name).send_many(old.engine, arguments)
        [(new_name, former_names)] = random.choices([(name, []), (name.upper(), [name]), (name.upper(), [])], [7, 2, 1])
        register(new, changed(random, parameters), name=new_name, former_names=former_names)
    reported = {ref for entry in new.tasks.unreadable(new.engine) for ref in entry.examples}
    assert new.calls == []
    new.drain(max_attempts=1)
    assert reported == {call.ref for call in sent} - set(new.calls)
    assert 0 < len(reported) < len(sent)
