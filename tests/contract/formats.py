"""Marks that choose the format of the localkv in a test's back end. Without one, it is `localkv.v1`."""

import pytest

V1, V2 = "localkv.v1", "localkv.v2"

each_format = pytest.mark.usefixtures("kv_format")
only_v1 = pytest.mark.parametrize("kv_format", [V1], indirect=True)
only_v2 = pytest.mark.parametrize("kv_format", [V2], indirect=True)
"""Both need `each_format`, too."""
