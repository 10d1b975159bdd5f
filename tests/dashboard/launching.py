"""Starts Chromium for the browser tests."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Browser, expect, sync_playwright

from tests.support.chromium import CHROMIUM, OFFLINE


@contextmanager
def launched() -> Iterator[Browser]:
    """Playwright runs an event loop in this thread. It must end before other files call `asyncio.run`."""
    if CHROMIUM is None:
        pytest.skip("Chromium is not on PATH")
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM, args=OFFLINE) as browser:
        yield browser
