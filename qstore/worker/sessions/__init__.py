"""The SQLAlchemy sessions of handlers, atomic or with real commits."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
