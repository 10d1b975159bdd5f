"""On PostgreSQL, a redrive reads each row a few times, whatever the server's statistics say."""

import pytest

from qstore.localqueue.postgresql import statements as queue
from qstore.queues.ids import chosen
from qstore.transport.postgresql import dead_letters as transport
from tests.plans.postgres_plans import described, explained, nodes, prepare
from tests.support import postgres
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


DEAD = 2000
VALUES = {"transport": "i, 'group ' || i, '1', 0, 1, '', 0", "localqueue": "i, 'text', 'p', 0, 1, '', 0"}


@pytest.mark.parametrize("plans", ["force_generic_plan", "force_custom_plan"])
def test_redrive_compares_no_row_with_all_others(plans: str) -> None:
    statements = [
        ("transport", transport.FIND_DEAD_LETTERS),
        ("transport", transport.REDRIVE),
        ("transport", transport.DELETE_DEAD_LETTERS),
        ("localqueue", queue.REDRIVE),
        ("localqueue", queue.DELETE_DEAD_LETTERS),
    ]
    with postgres.connect(postgres.database()) as connection:
        connection.execute(f"SET plan_cache_mode = {plans}".encode())
        for store in VALUES:
            connection.execute(MOUNTED.of(store).render("VACUUM ANALYZE {messages}, {dead_letters}").encode())
        for number, (store, statement) in enumerate(statements):
            prepare(connection, f"statement_{number}", store, statement, chosen([1]))
        for store, values in VALUES.items():
            fill = f"INSERT INTO {{dead_letters}} SELECT {values} FROM generate_series(1, {DEAD}) AS i"
            connection.execute(MOUNTED.of(store).render(fill).encode())
        for number, (_, statement) in enumerate(statements):
            for node in nodes(explained(connection, f"statement_{number}", statement, chosen(range(1, DEAD + 1)))):
                read = node["Actual Rows"] + node.get("Rows Removed by Join Filter", 0)
                assert read * node["Actual Loops"] <= 2 * DEAD, described(node)
                assert "= ANY" not in node.get("Filter", "")
