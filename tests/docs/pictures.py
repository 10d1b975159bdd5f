"""Renew the PNG files in `docs/images` and the outputs of the example notebooks: `python -m tests.docs.pictures`.

The charts come from `explore.ipynb`, and the screenshots from `qstore demo --web`. This needs Chromium on PATH,
and takes about three minutes, because the demo's shop must first collect some history.
"""

import os
import re
import subprocess
import sys
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import nbformat
from PIL import Image
from playwright.sync_api import Page, Route, sync_playwright

from tests.support.chromium import CHROMIUM, OFFLINE
from tests.support.manual import DOCS
from tests.support.notebooks import EXPLORE, FAILED_CALLS, executed

CHARTS = {"view.plot_depth(": "plot-depth.png", "view.plot_groups(": "plot-groups.png"}
"""The file for each chart, by the start of its cell in the notebook."""

DEMO = "import runpy, socket; socket.gethostname = lambda: 'shop'; runpy.run_module('qstore', run_name='__main__')"
"""The command `qstore` with a made-up host name, because the dashboard shows it in the id of each worker."""

FIRST_PARCEL = 40
"""Seconds after which the shop has finished a workflow. Its courier comes after 20 seconds."""

HISTORY = 150
"""Seconds after which the overview has some bars, and the first order of acme has failed twice."""

WIDTH = 1100


def write_notebooks() -> None:
    for file in (EXPLORE, FAILED_CALLS):
        with TemporaryDirectory() as directory:
            nbformat.write(executed(file, Path(directory)), file)


def write_charts() -> None:
    notebook = nbformat.read(EXPLORE, as_version=4)
    for start, name in CHARTS.items():
        [cell] = [each for each in notebook.cells if each.source.startswith(start)]
        [output] = cell.outputs
        _save(b64decode(output.data["image/png"]), name)


def write_screenshots() -> None:
    if CHROMIUM is None:
        sys.exit("The screenshots need Chromium, which is not on PATH")
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=CHROMIUM, args=OFFLINE) as browser,
        TemporaryDirectory() as directory,
        _demo(directory) as url,
    ):
        page = browser.new_page(viewport={"width": WIDTH, "height": 600}, device_scale_factor=1.5)
        page.route(f"{url}**", partial(_hide_directory, directory))
        time.sleep(FIRST_PARCEL)
        page.goto(f"{url}calls?task=ship&state=succeeded")
        page.locator("tbody a.id").last.click()
        _screenshot(page, "dashboard-workflow.png", down_to="dl.arguments", directory=directory)
        time.sleep(HISTORY - FIRST_PARCEL)
        page.goto(url)
        page.get_by_text("Group 'acme' is blocked").wait_for(timeout=120_000)  # this finding can lag by a minute
        _screenshot(page, "dashboard.png", down_to="table.queues", directory=directory)
        page.unroute_all(behavior="ignoreErrors")


@contextmanager
def _demo(directory: str) -> Iterator[str]:
    """Run the demo, and yield the URL of its dashboard."""
    command = [sys.executable, "-u", "-c", DEMO, "demo", "--web", "--port", "0", "--dir", directory]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
        try:
            urls = (url for line in demo.stdout or () for url in re.findall(r"http://\S+", line))
            yield next(urls, None) or sys.exit("The demo has ended before it printed its URL")
        finally:
            demo.terminate()


def _hide_directory(directory: str, route: Route) -> None:
    """Answer a request of the browser without the directory, which the footer and the suggested commands contain."""
    response = route.fetch()
    route.fulfill(response=response, body=response.body().replace(os.fsencode(directory + os.sep), b""))


def _screenshot(page: Page, name: str, *, down_to: str, directory: str) -> None:
    """Save the page from its top to the end of the first element that matches the selector `down_to`."""
    box = page.locator(down_to).first.bounding_box()
    assert box is not None, f"{down_to} is not visible on {page.url}"
    assert Path(directory).name not in page.inner_text("body"), f"{page.url} shows the temporary directory"
    height = box["y"] + box["height"] + 20
    _save(page.screenshot(full_page=True, clip={"x": 0, "y": 0, "width": WIDTH, "height": height}), name)


def _save(png: bytes, name: str) -> None:
    """Write a picture with a palette of 256 colours, which makes its file much smaller, and without metadata."""
    picture = Image.open(BytesIO(png)).convert("RGB").quantize(method=Image.Quantize.MAXCOVERAGE, kmeans=1)
    picture.save(DOCS / "images" / name, optimize=True)


if __name__ == "__main__":
    write_notebooks()
    write_charts()
    write_screenshots()
