"""Counts the constructs that a query nests around a field: operators, functions, `case` and subqueries."""

import ast

_NO_CONSTRUCTS = {
    *("select", "insert", "update", "delete", "from_select", "values", "label", "where", "having", "join_from"),
    *("order_by", "group_by", "asc", "desc", "limit", "distinct", "over", "query", "lambda_stmt"),
    *("as_uuid", "as_datetime"),
}
"""The clauses of a statement, and the conversions without which a field cannot be used."""


def nesting(code: str) -> int:
    """Return 1 for `select(i).where(p['n'] > 1)`, and 2 for `select(func.abs(p['n']) + 1)`."""
    names = {"p": 0}
    deepest = 0
    for statement in ast.parse(code).body:
        depth = _depth(statement, names)
        if depth is None:
            continue
        if isinstance(statement, ast.Assign):
            names[ast.unparse(statement.targets[0])] = depth
        deepest = max(deepest, depth)
    return deepest


def _depth(node: ast.AST, names: dict[str, int]) -> int | None:
    """Return None if the node has no field."""
    if isinstance(node, ast.Name):
        return names.get(node.id)
    depths = [depth for child in ast.iter_child_nodes(node) if (depth := _depth(child, names)) is not None]
    return max(depths) + _is_construct(node) if depths else None


def _is_construct(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return ast.unparse(node.func).rpartition(".")[2] not in _NO_CONSTRUCTS
    return isinstance(node, ast.BinOp | ast.Compare | ast.UnaryOp)
