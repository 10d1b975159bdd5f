"""Tells a class whose module is only not imported yet from a class that has moved. This imports nothing."""

import re
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec


def is_not_imported_yet(module: str, qualified_name: str) -> bool:
    """Whether a class can still be in its module, which is not imported. A replay skips the imports inside of steps."""
    if module in sys.modules:
        return False
    package = module.partition(".")[0]
    if package not in sys.modules:
        return find_spec(package) is not None
    spec = _find_submodule(module)
    return spec is not None and _may_define(spec, qualified_name.rpartition(".")[2])


def _find_submodule(module: str) -> ModuleSpec | None:
    """Find a module below an imported package. `find_spec` would import the packages in between."""
    parent, _, name = module.rpartition(".")
    if parent in sys.modules:
        folders = getattr(sys.modules[parent], "__path__", None)
    else:
        of_parent = _find_submodule(parent)
        folders = of_parent and of_parent.submodule_search_locations
    return PathFinder.find_spec(name, list(folders)) if folders else None


def _may_define(spec: ModuleSpec, name: str) -> bool:
    """Whether a module creates a class, as opposed to importing it. True if its source cannot be read."""
    if spec.origin is None:  # a folder without `__init__.py`, such as a removed package whose `__pycache__` is left
        return False
    get_source = getattr(spec.loader, "get_source", None)
    try:
        source = None if get_source is None else get_source(spec.name)
    except ImportError:
        return True
    escaped = re.escape(name)
    creation = rf"\bclass\s+{escaped}\b|\b{escaped}\s*=\s*[\w.]+\("  # a statement, or a call such as `type(…)`
    return source is None or re.search(creation, source) is not None
