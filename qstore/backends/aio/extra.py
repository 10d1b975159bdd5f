"""The packages that SQLAlchemy's async engines need."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

from qstore.errors import BackendUnsupported


@contextmanager
def asynchronous_extra() -> Iterator[None]:
    """Import greenlet, and raise an ImportError inside as a BackendUnsupported that names the extra `async`."""
    try:
        import_module("greenlet")  # which SQLAlchemy asks for only when it is used
        yield
    except ImportError as error:
        raise BackendUnsupported(
            f"expected the packages of the extra `async` (aiosqlite, greenlet), found no {error.name or 'greenlet'}:"
            " pip install 'qstore[async]'"
        ) from error
