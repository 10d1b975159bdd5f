"""Copies qstore for Python 3.14, which has no `lazy` imports. The arguments are the clone and the copy.

Removing only that word would create cycles of imports, and need each extra. So each lazy import moves into the
functions that use its name, and into a `__getattr__` of its package.
"""

import ast
import shutil
import sys
from pathlib import Path

GETATTR = """
def __getattr__(name):
    if name not in _LAZY:
        raise AttributeError(name)
    module, attribute = _LAZY[name]
    from importlib import import_module
    if module == __name__:
        return import_module(f"{module}.{attribute}")
    return getattr(import_module(module), attribute)
"""


def converted(source: str, *, is_package: bool) -> str:
    """Return the text of a module without lazy imports."""
    module = ast.parse(source)
    lazy = [node for node in module.body if getattr(node, "is_lazy", False)]
    if not lazy:
        return source
    module.body = [node for node in module.body if node not in lazy]
    imports = {}
    exported = {}
    for node in lazy:
        for alias in node.names:
            name = alias.name.partition(".")[0]
            if isinstance(node, ast.ImportFrom):
                imports[name] = ast.ImportFrom(node.module, [alias], level=0)
                exported[name] = node.module, name
            else:
                imports[name] = ast.Import([alias])
    for function in ast.walk(module):
        if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)):
            function.body = [step for statement in function.body for step in _with_imports(statement, imports)]
    text = ast.unparse(module)
    return f"{text}\n_LAZY = {exported!r}\n{GETATTR}" if is_package else text


def _with_imports(statement: ast.stmt, imports: dict[str, ast.stmt]) -> list[ast.stmt]:
    """Put the imports that a statement needs just before it. Those of an inner block go into that block."""
    used = set()
    for field, value in ast.iter_fields(statement):
        if field in ("body", "orelse", "finalbody"):
            setattr(statement, field, [step for inner in value for step in _with_imports(inner, imports)])
        elif field not in ("annotation", "args", "returns"):
            for part in value if isinstance(value, list) else [value]:
                if isinstance(part, ast.AST):
                    used |= {node.id for node in ast.walk(part) if isinstance(node, ast.Name)}
    return [*(imports[name] for name in sorted(used & imports.keys())), statement]


source, target = map(Path, sys.argv[1:])
shutil.rmtree(target, ignore_errors=True)
shutil.copytree(source, target, ignore=shutil.ignore_patterns(".*", "__pycache__", "*.egg-info"))
for path in (target / "qstore").rglob("*.py"):
    path.write_text(converted(path.read_text(), is_package=path.name == "__init__.py"))
