"""Set-ups whose engine gives out connections only during a request."""

from contextvars import Context, ContextVar

import pytest
from sqlalchemy import event

import qstore
from tests.setups.databases import InTenantSchema

tenant: ContextVar[str] = ContextVar("tenant")
"""The tenant of the request. It has no default, so the listeners raise outside a request."""


def name_connection(connection, *_):
    set_to_tenant(connection, "application_name")


def choose_schema(connection, *_):
    set_to_tenant(connection, "search_path")


def set_to_tenant(connection, setting):
    statement = f"SET {setting} = {tenant.get()}"
    cursor = connection.cursor()
    cursor.execute(statement)
    cursor.close()
    connection.commit()


class PoolListeners(InTenantSchema):
    """The listeners of the pool read the tenant from a context variable."""

    def mount(self):
        return qstore.mount(self.base)

    def create_engine(self):
        token = tenant.set("tenant")
        self.cleanup.callback(tenant.reset, token)
        engine = super().create_engine()
        event.listen(engine.pool, "connect", name_connection)
        event.listen(engine.pool, "checkout", choose_schema)
        return engine

    def verify(self):
        super().verify()
        with pytest.raises(LookupError, match="tenant"):
            Context().run(self.engine.pool.connect)


class AsyncPoolListeners(PoolListeners):
    driver = "asyncpg"
    is_async = True
