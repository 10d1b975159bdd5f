"""The life of a call, without the application's code. `docs/contributing.md` has a drawing of it."""
