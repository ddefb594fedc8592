"""Tell a change of the code from one of its comments, docstrings or layout."""

from __future__ import annotations

import ast
import functools
import hashlib


@functools.cache
def digest_without(name: str, content: bytes) -> str:
    """Return a sha256 of a file. For Python, it ignores comments, docstrings and layout."""
    if name.endswith(".py"):
        content = _code(content)
    return hashlib.sha256(content).hexdigest()


def _code(source: bytes) -> bytes:
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return source
    return ast.dump(_WithoutDocstrings().visit(tree)).encode()


class _WithoutDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        is_text = isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
        return None if is_text else node
