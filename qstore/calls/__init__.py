"""Stores, finds and changes calls without the application's code. `docs/contributing.md` draws their life cycle."""
