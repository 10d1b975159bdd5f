"""The layout of the page Schedules in Chromium."""

import pytest

pytest.importorskip("playwright", reason="the extra test-all contains it")

from tests.dashboard import served
from tests.dashboard.launching import launched
from tests.support.reports import Reports

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

ZONES = ["Australia/Lord_Howe", "America/Argentina/Buenos_Aires"]

COUNT_LINES = """(element, word) => {
  const text = [...element.childNodes].find((node) => node.data?.includes(word));
  const range = document.createRange();
  range.setStart(text, text.data.indexOf(word));
  range.setEnd(text, text.data.indexOf(word) + word.length);
  return new Set([...range.getClientRects()].map((box) => Math.round(box.top))).size;
}"""


@pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
def test_the_name_of_a_zone_stays_on_one_line(empty_engine):
    app = Reports(empty_engine)
    for key, zone in enumerate(ZONES):
        app.report.schedule(empty_engine, str(key), cron="0 4 * * *", timezone=zone)

    with served.in_flask(empty_engine) as url, launched() as browser, browser.new_page() as page:
        page.goto(f"{url}/schedules")
        for width in (1280, 1024, 390):
            page.set_viewport_size({"width": width, "height": 800})
            for zone in ZONES:
                assert page.get_by_text(zone).evaluate(COUNT_LINES, zone) == 1, (zone, width)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
