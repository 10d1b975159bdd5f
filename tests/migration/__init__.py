"""Tests of creating, recognizing, upgrading, downgrading and packaging the formats on disk."""

import pytest

pytest.register_assert_rewrite("tests.support.file_state", "tests.support.alembic_command")
