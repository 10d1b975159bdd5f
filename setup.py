"""The two build settings that pyproject.toml cannot express."""

from tempfile import TemporaryDirectory

from setuptools import find_namespace_packages, setup


def packages(name: str, directory: str) -> list[str]:
    """Return a package and all packages below it."""
    return [name, *(f"{name}.{below}" for below in find_namespace_packages(directory))]


# setuptools never empties `build/`, and puts all that it finds there into the wheel, also modules of older versions.
with TemporaryDirectory(prefix="qstore-build-") as build:
    setup(
        packages=[*packages("qstore", "qstore"), *packages("qstore.migrations", "migrations")],
        options={"build": {"build_base": build}},
    )
