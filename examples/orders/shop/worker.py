"""The worker of both queues: `qstore work shop.worker:worker`. You can start several of them."""

from shop.database import Session
from shop.tasks import tasks

__all__ = ["worker"]

worker = tasks.worker(Session)
