"""The parts of the tour that need no task. To add a part, write a function and add it to `LOCALKV_FEATURES`.

A part uses `app.stores`, and deletes the keys that it has put. The tour through all features also runs these parts.
"""

from tests.setups.keys import cache_in_requests, keys_in_requests, lock_that_outlasts_its_ttl
from tests.setups.topics import keep_alives_in_requests, subscribers_in_requests, topics_in_requests

LOCALKV_FEATURES = [
    keys_in_requests,
    cache_in_requests,
    topics_in_requests,
    subscribers_in_requests,
    keep_alives_in_requests,
]


def take_localkv_tour(app):
    for feature in LOCALKV_FEATURES:
        feature(app)
    lock_that_outlasts_its_ttl(app)  # too slow for every set-up
    app.verify()
