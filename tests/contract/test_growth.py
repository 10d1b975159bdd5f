"""What a backlog leaves behind does not grow with its size."""

import pytest

from tests.support.events import event


@pytest.mark.slow
def test_the_groups_of_a_backlog_are_deleted_while_new_groups_still_wait(shared_backend):
    transport = shared_backend.transport()
    transport.publish_many((f"order {number}", event("placed")) for number in range(1500))
    while leases := transport.claim_many("worker", 250):
        transport.ack_many(leases)
    [(groups,)] = shared_backend.sql("transport", "WITH g AS (SELECT 1 AS one FROM {groups}) SELECT count(*) FROM g")
    assert groups <= 500
