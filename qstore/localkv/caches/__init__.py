"""Caches in the localkv: `kv.cache`, and the eviction that the back ends of other libraries share with it."""
