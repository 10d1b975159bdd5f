"""The three versions of the workflow in docs/workflow-versions.md, with old and new workers on one database."""

import sys
from types import SimpleNamespace

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

from qstore import Tasks
from qstore.tasks.running import postponing
from tests.support.conditions import wait_until
from tests.support.manual import DOCS, blocks_of

pytestmark = pytest.mark.slow

OLD_STEPS = ["charged", "shipped"]
NEW_STEPS = ["reserved", "charged", "shipped"]


class Shop:
    """One database, and the effects of all deployments."""

    def __init__(self, engine, monkeypatch):
        self.engine = engine
        self._monkeypatch = monkeypatch
        self._effects = []

    def deploy(self, file):
        """Load a file of the page with a `Tasks` of its own, as a new process would."""
        [code] = [block.code for block in blocks_of(DOCS / "workflow-versions.md") if block.title == file]
        metadata = MetaData()
        module = SimpleNamespace(tasks=Tasks(metadata), SessionLocal=sessionmaker(self.engine))
        metadata.create_all(self.engine)
        self._monkeypatch.setitem(sys.modules, "shop", module)
        names = {"__name__": __name__, "print": lambda *words: self._effects.append(words)}
        exec(code, names)
        return SimpleNamespace(**names)

    def effects(self, order_id):
        return [effect for effect, id in self._effects if id == order_id]

    def work_until(self, deployment, effect, order_id):
        def has_happened():
            deployment.worker.drain()
            return effect in self.effects(order_id)

        wait_until(has_happened)

    def ship(self, deployment, order_id):
        deployment.tasks.signal(self.engine, f"packed:{order_id}")
        self.work_until(deployment, "shipped", order_id)

    def unreadable(self, deployment):
        return [ref for entry in deployment.tasks.unreadable(self.engine) for ref in entry.examples]


@pytest.fixture
def shop(empty_engine, monkeypatch):
    monkeypatch.setattr(postponing, "POSTPONEMENT", 0.5)
    return Shop(empty_engine, monkeypatch)


def test_each_call_keeps_its_steps_through_the_three_deployments(shop, caplog):
    first = shop.deploy("orders_1.py")
    first.place_order(1)
    shop.work_until(first, "charged", 1)

    second = shop.deploy("orders_2.py")
    assert shop.unreadable(second) == []
    first.place_order(2)
    shop.work_until(second, "charged", 2)
    second.place_order(3)
    first.worker.drain()
    assert "this worker cannot run its task" in caplog.text
    assert shop.effects(3) == []
    shop.work_until(second, "charged", 3)
    assert shop.unreadable(first) == ["default:3"]  # the check before a rollback

    third = shop.deploy("orders_3.py")
    assert shop.unreadable(third) == ["default:1", "default:2"]
    shop.ship(second, 1)
    shop.ship(first, 2)
    assert shop.unreadable(third) == []

    third.place_order(4)
    shop.work_until(third, "charged", 4)
    shop.ship(third, 3)
    shop.ship(second, 4)

    assert shop.effects(1) == OLD_STEPS
    assert shop.effects(2) == OLD_STEPS
    assert shop.effects(3) == NEW_STEPS
    assert shop.effects(4) == NEW_STEPS
    assert [call.state for call in third.tasks.find(shop.engine)] == ["succeeded"] * 4
