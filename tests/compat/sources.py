"""Finds the private names in the source of a module."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]

KINDS = (
    *(ast.Assign, ast.AsyncFunctionDef, ast.ClassDef, ast.FunctionDef, ast.Name),
    *(ast.Attribute, ast.Constant, ast.Import, ast.ImportFrom, ast.JoinedStr),
)

PRIVATE = re.compile(r"_(?!qstore)[a-zA-Z]\w*")


def nodes_of(path):
    """Return the nodes of a module that the checks look at. The others would only make each check slower."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return [node for node in ast.walk(tree) if isinstance(node, KINDS)]


def is_on_self(node):
    return isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in ("self", "cls")


def private_uses(nodes):
    """Yield each attribute and each string that is a private name, with this name."""
    suffixes = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if isinstance(node, ast.Attribute) and PRIVATE.fullmatch(node.attr):
            yield node, node.attr
        elif isinstance(node, ast.Constant) and node not in suffixes and PRIVATE.fullmatch(str(node.value)):
            yield node, node.value
