"""Readers can follow the links of the pages, and see the code without scrolling."""

import html
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.manual import DOCS, PAGES, README, ROOT, WIDTH, blocks_of, text_of


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CHANGELOG.md"], ids=lambda page: page.stem)
def test_links_and_pictures_of_a_page_exist(page: Path) -> None:
    links = re.findall(r"\]\((?!https?://)([^)#]*)", text_of(page))
    assert [link for link in links if not (page.parent / link).exists()] == []


@pytest.mark.parametrize("page", sorted(DOCS.rglob("*.md")), ids=lambda page: page.stem)
def test_lines_of_code_fit_on_the_page(page: Path) -> None:
    lines = [line for block in blocks_of(page) for line in block.code.splitlines()]
    assert [line for line in lines if len(line) > WIDTH] == []


def anchors_of(page: Path) -> set[str]:
    headings = re.findall(r"(?m)^#+ (.*)", text_of(page))
    return {"-".join(re.sub(r"[^\w\s-]", "", heading.lower()).split()) for heading in headings}


@pytest.mark.parametrize("page", [README, ROOT / "CHANGELOG.md"], ids=lambda page: page.stem)
def test_links_from_outside_the_site_lead_to_sections(page: Path) -> None:
    """The build of the site checks the links of its own pages. It also generates the sections of the API."""
    links = re.findall(r"\]\((docs/[\w-]+\.md)#([^)]+)\)", text_of(page))
    assert links
    assert [(target, anchor) for target, anchor in links if anchor not in anchors_of(ROOT / target)] == []


def test_the_index_lists_each_page_and_the_readme_links_to_it() -> None:
    overview = DOCS / "index.md"
    assert "(docs/index.md)" in text_of(README)
    tables = text_of(overview) + text_of(DOCS / "api.md")  # the latter lists the pages of the API reference
    listed = {DOCS / link for link in re.findall(r"\]\(([^)#]*)", tables)}
    assert set(DOCS.rglob("*.md")) - listed == {DOCS / "index.md"}


def test_the_essentials_are_numbered_and_take_an_hour_to_read() -> None:
    in_index = re.findall(r"(?m)^(\d+)\. \[(.+)]\((.+)\)$", text_of(DOCS / "index.md"))
    in_menu = re.findall(r'- "(\d+)\. (.+)": (.+)', text_of(ROOT / "mkdocs.yml"))
    assert in_index == in_menu
    words = sum(len(text_of(DOCS / page).split()) for _, _, page in in_index)
    assert 0 < words <= 12_000


def test_a_page_shows_each_picture() -> None:
    text = "".join(map(text_of, PAGES))
    assert [file.name for file in (DOCS / "images").iterdir() if f"images/{file.name})" not in text] == []


def signatures_in(page: Path) -> list[str]:
    """Return the signatures on a page of the built site."""
    blocks = re.findall(r'(?s)<div class="[^"]*doc-signature[^"]*">(.*?)</div>', text_of(page))
    return [html.unescape(re.sub(r"<[^>]+>", "", block)).strip() for block in blocks]


@pytest.mark.slow
def test_the_site_builds_without_warnings_and_shows_real_types(tmp_path: Path) -> None:
    pytest.importorskip("mkdocs", reason="the extra docs contains mkdocs")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "The following pages exist in the docs directory, but are not included" not in done.stderr
    loaded = re.compile(r'<(?:script|link|img)[^>]+(?:src|href)="?https?://')
    assert [page for page in tmp_path.rglob("*.html") if loaded.search(text_of(page))] == []

    signatures = [signature for page in tmp_path.glob("api/*/index.html") for signature in signatures_in(page)]
    assert "status(bind: Bind, call: AnyCall) -> CallStatus | None" in signatures
    assert sum(signature.startswith("Worker(") for signature in signatures) == 2, "with and without a session"
    assert any("*args: P.args" in signature for signature in signatures)
    assert [signature for signature in signatures if "AsyncBind" in signature] == []
    returning_any = [signature.partition("(")[0] for signature in signatures if signature.endswith("-> Any")]
    assert returning_any == ["wait", "wait_async"]  # they return the value of a signal, which can be anything
    twin = "If <code>bind</code> is async, this method returns"
    assert f"{twin} a coroutine" in text_of(tmp_path / "api/tasks/index.html")
    assert f"{twin} an <code>AsyncLocalKvRepository</code>" in text_of(tmp_path / "api/stores/index.html")


def test_excerpts_are_from_code_that_runs() -> None:
    """Their lines are in the `python` blocks of the pages, or in the tested applications."""
    files = [text_of(file) for file in (ROOT / "tests" / "applications").rglob("*.py")]
    blocks = [block for page in PAGES for block in blocks_of(page)]
    code = [*files, *(block.code for block in blocks if block.language == "python")]
    tested = {line.strip() for text in code for line in text.splitlines()}
    excerpts = [block.code for block in blocks if block.language == "py"]
    assert excerpts
    assert [line for text in excerpts for line in text.splitlines() if line.strip() not in tested] == []
