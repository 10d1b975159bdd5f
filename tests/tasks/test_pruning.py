"""Pruning holds SQLite's write lock, so its work must not grow with the calls that wait."""

from qstore.calls.pruning import Records
from tests.support.application import only_sqlite
from tests.support.workflows import workflow


@only_sqlite
def test_pruning_reads_no_waiting_workflows(app):
    @workflow(app)
    async def ship(flow):
        await flow.wait("packed", "packed", timeout=86400)

    def prune(connection):
        queue = app.tasks.repository(connection, "default")
        queue.activity.prune(queue)
        Records(app.tasks.call_stores(connection)).prune()

    def instructions_beside(more_calls):
        ship.send_many(app.engine, [{}] * more_calls)
        app.drain()
        instructions = []
        with app.engine.connect() as connection:
            prune(connection)  # the first one also reads the schema
            driver = connection.connection.driver_connection
            driver.set_progress_handler(lambda: instructions.append(1), 1)
            prune(connection)
            driver.set_progress_handler(None, 1)
        return len(instructions)

    beside_few = instructions_beside(1)
    more_calls = 10
    beside_many = instructions_beside(more_calls)

    assert beside_many - beside_few < more_calls
