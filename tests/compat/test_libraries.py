"""qstore falls back or raises a clear error if a private name of Alembic or another library is missing."""

from datetime import timedelta
from importlib import import_module
from unittest import mock

import pytest
from alembic.runtime.migration import MigrationContext
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from qstore import LocalKvRepository
from qstore.backends.zope import announce_write, follow_transaction
from qstore.compat import alembic
from qstore.compat.sentry_sdk import allow_another_event
from qstore.migrate import runner
from tests.compat.refusals import refusal


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("alembic.runtime.migration", "MigrationStep"),
        ("alembic.runtime.migration", "upgrade_from_script"),
        ("alembic.runtime.migration", "fn"),
        ("alembic.script.base", "revision_map"),
    ],
)
def test_without_a_name_of_alembic_only_revisions_are_refused(rename, monkeypatch, tmp_path, module, name):
    LocalKvRepository.open(tmp_path / "old").close()
    rename(module, name)
    monkeypatch.setattr(runner, "_scripts", runner._scripts.__wrapped__)  # the cached directory has the old name
    with refusal("Alembic", name):
        LocalKvRepository.open(tmp_path / "new")
    with LocalKvRepository.open(tmp_path / "old") as kv:
        assert kv.increment("count") == 1


@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("opts", alembic.running_command),
        ("as_sql", alembic.prints_sql),
        ("environment_context", alembic.environment_of),
    ],
)
def test_without_an_attribute_of_a_migration_context_its_use_is_refused(name, use):
    context = MigrationContext.configure(dialect_name="sqlite", opts={"fn": print})
    use(context)
    delattr(context, name)
    with refusal("Alembic", name):
        use(context)


def test_without_the_info_of_a_step_its_use_is_refused(rename):
    scripts = runner._scripts()
    step = alembic.step_of(scripts, scripts.get_revision("localkv.v1"))
    assert alembic.info_of(step).is_upgrade
    rename("alembic.runtime.migration", "info")
    with refusal("Alembic", "info"):
        alembic.info_of(step)


def test_without_the_options_of_autogenerate_an_operation_has_the_default_prefix():
    assert alembic.module_prefix(object()) == "op."


@pytest.fixture
def managed():
    """Return a session that zope.sqlalchemy manages, and its transaction manager."""
    engine = create_engine("sqlite://")
    manager = import_module("transaction").TransactionManager()  # these packages have no types
    with Session(engine) as session:
        import_module("zope.sqlalchemy").register(session, transaction_manager=manager)
        yield session, manager
        manager.abort()
    engine.dispose()


def test_without_the_sessions_of_zope_only_a_write_on_a_connection_is_refused(rename, managed):
    rename("zope.sqlalchemy", "_SESSION_STATE")
    session, _ = managed
    with refusal("zope.sqlalchemy", "_SESSION_STATE"):
        announce_write(session.connection())
    announce_write(session)


@pytest.mark.parametrize(
    ("package", "name"), [("transaction", "_resources"), ("zope.sqlalchemy", "tx"), ("zope.sqlalchemy", "session")]
)
def test_without_the_data_managers_of_zope_an_atomic_session_is_refused(rename, managed, package, name):
    rename(package, name)
    session, manager = managed
    session.connection()
    with refusal(package, name):
        follow_transaction(manager, session)


@pytest.mark.slow
def test_without_the_extension_of_a_flask_session_drain_is_refused(rename):
    flask_sqlalchemy = pytest.importorskip("flask_sqlalchemy", reason="the extra test-all contains it")
    from qstore.tasks.testing.savepoints import in_each_app_context

    rename("flask_sqlalchemy.session", "_db")
    session = flask_sqlalchemy.SQLAlchemy().session.session_factory()
    with refusal("Flask-SQLAlchemy", "_db"), in_each_app_context(session):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(("timeout", "ttl"), [(None, 300), (0, None), (7, 7), (timedelta(milliseconds=1200), 2)])
def test_without_normalize_timeout_a_cache_has_the_same_timeouts(rename, tmp_path, timeout, ttl):
    pytest.importorskip("flask_caching", reason="the extra test-all contains it")
    from qstore.contrib.flask_caching import QstoreCache

    rename("cachelib", "_normalize_timeout")
    with LocalKvRepository.open(tmp_path) as kv, mock.patch.object(LocalKvRepository, "put") as put:
        QstoreCache(localkv=kv).set("key", "value", timeout)
    assert put.call_args.kwargs["ttl"] == ttl


def test_without_the_mark_of_sentry_an_error_stays_unchanged():
    error = ValueError()
    vars(error)["_handled_by_sentry_renamed"] = True
    allow_another_event(error)
    assert vars(error) == {"_handled_by_sentry_renamed": True}
