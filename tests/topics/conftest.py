from tests.keys.conftest import kv, kv_engine, kv_url

__all__ = ["kv", "kv_engine", "kv_url"]
