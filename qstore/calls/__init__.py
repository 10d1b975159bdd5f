"""Stores, finds and changes calls without the application's code. `docs/architecture.md` draws their life cycle."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
