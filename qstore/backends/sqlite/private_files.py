"""Creates the file of a new database without rights for other users. SQLite gives its log the same mode."""

import os
from contextlib import suppress
from secrets import token_hex

from sqlalchemy import URL


def create_private_file(url: URL) -> None:
    """Create an empty file for a SQLite database, unless it exists. If that fails, SQLite creates it or says why not.

    The file gets its name when it is closed, because closing it would end the locks that SQLite has in another thread.
    """
    if url.get_backend_name() != "sqlite" or not url.database or os.name == "nt":
        return
    path = os.path.realpath(url.database)
    if os.path.exists(path):
        return
    draft = f"{path}.{token_hex(4)}.new"
    with suppress(OSError):
        os.close(os.open(draft, os.O_CREAT | os.O_EXCL, 0o640))
        try:
            os.link(draft, path)
        finally:
            os.unlink(draft)
