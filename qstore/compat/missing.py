"""The error for a feature that cannot work without a private name of another package."""

from __future__ import annotations

from qstore.errors import BackendUnsupported


def missing_name_error(package: str, name: str, feature: str, alternative: str | None = None) -> BackendUnsupported:
    """Return the error for a missing name. `package` is the name under which pip installs it."""
    advice = f"Install a newer qstore or an older {package}"
    if alternative is not None:
        advice += f", or {alternative}"
    installed = f"{package} {_version(package)}"
    return BackendUnsupported(f"{installed} does not have `{name}`, which qstore needs for {feature}. {advice}")


def _version(package: str) -> str:
    from importlib import metadata  # noqa: PLC0415  the import is slow, and only an error needs it

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:  # as in a frozen application
        return "(unknown version)"
