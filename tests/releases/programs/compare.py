"""Compare what a release did with what the checkout does."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tests.releases.programs.names import differences


def compare(release: dict[str, Any], current: dict[str, Any]) -> Iterator[tuple[str, str | None]]:
    """Yield each thing that must hold, with its failure or None."""
    for name, parameters in sorted(release["names"].items()):
        if name not in current["names"]:
            yield f"names: {name}", "it is gone"
            continue
        wrong = list(differences(parameters, current["names"][name])) if parameters is not None else []
        if not wrong and not release["calls"].get(name) and (error := current["calls"].get(name)):
            wrong.append(error)
        yield f"names: {name}", "; ".join(wrong) or None
    for part in ("calls", "flags", "examples"):
        for name, error in release[part].items():
            if name not in release["names"]:
                yield f"{part}: {name}", f"fails with the release itself: {error}" if error else current[part][name]
    for name, facts in release["results"].items():
        if isinstance(facts, str):
            if "qstore.Tasks" in release["names"]:  # earlier releases did not offer everything
                yield f"results: {name}", f"fails with the release itself: {facts}"
            continue
        now = current["results"][name]
        if isinstance(now, str):
            yield f"results: {name}", now
            continue
        lost = [fact for fact in facts if fact not in now]
        for fact in facts:
            if fact.startswith("a value for ") and fact.replace("a value for", "key") in lost:
                continue
            if fact.startswith("type of ") and "qstore.Tasks" not in release["names"]:
                continue
            yield f"results: {name}: {fact}", "not any more" if fact in lost else None
