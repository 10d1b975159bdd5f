"""Scans each upload, and then publishes it."""

from sqlalchemy import select

from .background import Retry, delay, task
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


@task()
def rescan_all(request):
    """Enqueues outside a transaction."""
    names = request.db.scalars(select(Release.name)).all()
    request.tm.commit()
    for name in names:
        delay(request, scan, name)


@task()
def publish_when_clean(request, name):
    """Asks for a retry, without `autoretry_for`."""
    if not is_clean(name):
        raise Retry(delay=0)
    delay(request, publish, name)


@task()
def scan_without_connection(request, name):
    """Closes its session before the slow service."""
    request.db.get_one(Release, name).scans += 1
    request.tm.commit()
    request.db.close()
    if is_clean(name):
        request.tm.begin()
        delay(request, publish, name)
