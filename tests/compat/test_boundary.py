"""Only `qstore/compat/` uses the private names of other packages.

ruff's SLF001 cannot tell them from qstore's own private names, and sees neither strings nor `self._inherited`.
"""

import ast
import re

import pytest

from tests.compat.sources import ROOT, is_on_self, nodes_of, private_uses

DOCUMENTED = {"_asdict", "_current_frames", "_exit", "_fields", "_make", "_mapping", "_replace"}
"""Names of named tuples, `sys`, `os` and SQLAlchemy's rows, which are public despite their underscore."""

UNDOCUMENTED_ATTRIBUTES = {"as_sql", "environment_context", "finalize_callback", "opts", "revision_map"}
UNDOCUMENTED_IMPORTS = re.compile(
    r"sqlalchemy\.util|psycopg\.generators|alembic\.script\.revision|.*\.MigrationStep$|(?!qstore).*\._[a-zA-Z]"
)


def defined_names(nodes):
    """Yield the names of a module's functions, classes, variables and attributes."""
    for node in nodes:
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif is_on_self(node) and isinstance(node.ctx, ast.Store):
            yield node.attr
        elif isinstance(node, ast.Assign) and getattr(node.targets[0], "id", None) == "__slots__":
            yield from ast.literal_eval(node.value)


def undocumented_uses(nodes):
    """Yield the imports of private modules and names, and the uses of the undocumented names that compat has."""
    for node in nodes:
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            paths = [prefix + alias.name for alias in node.names]
            yield from ((node, path) for path in paths if UNDOCUMENTED_IMPORTS.match(path))
        elif isinstance(node, ast.Attribute):
            is_of_events = node.attr == "dispatch" and ast.unparse(node.value) != "comparators"  # not Alembic's
            if is_of_events or node.attr in UNDOCUMENTED_ATTRIBUTES:
                yield node, node.attr


@pytest.mark.slow
def test_only_compat_uses_the_private_names_of_other_packages():
    paths = [path for folder in ("qstore", "migrations") for path in (ROOT / folder).rglob("*.py")]
    modules = {path.relative_to(ROOT): nodes_of(path) for path in paths}
    outside = {path: nodes for path, nodes in modules.items() if "compat" not in path.parts}
    own = {name for nodes in outside.values() for name in defined_names(nodes)} | DOCUMENTED
    of_compat = {
        name for path in modules.keys() - outside for node, name in private_uses(modules[path]) if not is_on_self(node)
    }

    found = []
    for path, nodes in outside.items():
        uses = list(undocumented_uses(nodes))
        for node, name in private_uses(nodes):
            is_ambiguous = name in of_compat and not is_on_self(node)  # qstore also has a `_connections`, for example
            if name not in own or is_ambiguous:
                uses.append((node, name))
        found += [f"{path}:{node.lineno}: {name}" for node, name in uses]
    assert found == []
