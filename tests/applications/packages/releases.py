"""Scans each upload, and then publishes it."""

from .background import delay, task
from .models import Release


def is_clean(name):
    """Stands for a slow service."""
    return True


def upload(request, name):
    request.db.add(Release(name=name))
    delay(request, scan, name)


@task(autoretry_for=(ConnectionError,), default_retry_delay=0)
def scan(request, name):
    request.db.get_one(Release, name).scans += 1
    request.tm.commit()
    request.tm.begin()
    request.db.get_one(Release, name).state = "scanned"
    if is_clean(name):
        delay(request, publish, name)


@task()
def publish(request, name):
    request.db.get_one(Release, name).state = "published"
