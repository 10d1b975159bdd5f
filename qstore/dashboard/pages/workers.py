"""The page of workers."""

from qstore.dashboard.rendering import render
from qstore.dashboard.request_context import RequestContext

MOST_ENDED = 50
"""The number of stopped and lost workers that the page lists."""


def workers(context: RequestContext) -> str:
    """Show the living workers, and then those that were seen last."""
    view = context.view
    found = view.activity.workers()
    alive = [presence for presence in found if presence["is_alive"]]
    ended = sorted(
        (presence for presence in found if not presence["is_alive"]),
        key=lambda presence: presence["seen_at"],
        reverse=True,
    )
    served = {name for presence in alive for name in presence["queues"]}
    once_served = {name for worker in ended for name in worker["queues"]}

    def is_used(queue: str) -> bool:
        return queue in once_served or bool(view.browse.messages(queue, most=1).rows)

    return render(
        "workers.html",
        context,
        "workers",
        workers=alive + ended[:MOST_ENDED],
        left_out=len(ended[MOST_ENDED:]),
        unserved=[name for name in view.queues if name not in served and is_used(name)],
        has_activity=view.activity.exists,
    )
