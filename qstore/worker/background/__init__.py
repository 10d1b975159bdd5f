"""The background services of a worker: lease renewal, heartbeat, periodic functions and failover detection."""

from qstore.common.lazy import load_on_use

load_on_use(__name__)
