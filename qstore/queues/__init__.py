"""Code that the transport and the localqueue share."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
