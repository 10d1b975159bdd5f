"""What a request may do, and whether it comes from a page of the dashboard."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

Access = Literal["read", "write"] | None
"""What `authorize` returns. None refuses the request."""


def is_same_origin(headers: Mapping[str, str]) -> bool:
    """Whether a browser says that a page of this host has sent the request. The names of `headers` are lower case."""
    if "sec-fetch-site" in headers:
        return headers["sec-fetch-site"] == "same-origin"
    # Browsers send Sec-Fetch-Site only over HTTPS and to localhost. A proxy hides the scheme, so only the host counts.
    scheme, _, rest = headers.get("origin", headers.get("referer", "")).lower().partition("://")
    host = rest.partition("/")[0]
    return scheme in ("http", "https") and host != "" and host == headers.get("host", "").lower()
