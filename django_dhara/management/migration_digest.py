"""A digest of a migration file that does not change when the file is merely reformatted.

The digest ignores comments, docstrings, layout, quotes and the order of imports. It also ignores `dependencies`,
`run_before` and `replaces`, because squashing can change these attributes without changing the operations. This module
serializes the syntax tree itself, because the output of `ast.dump` depends on the version of Python.
"""

from __future__ import annotations

import ast
import warnings
from collections.abc import Iterator
from hashlib import sha256
from typing import Any

#: The version of this algorithm. Digests of different versions cannot be compared.
SCHEME = "1"

_GRAPH_ATTRIBUTES = {"dependencies", "run_before", "replaces"}
_IGNORED_FIELDS = {"ctx", "kind", "type_comment"}


def digest(source: str) -> str:
    """Return the digest of a migration's source code, prefixed with the algorithm's version."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # warnings such as invalid escapes were already shown on import
        tree = ast.parse(source)
    return f"{SCHEME}:{sha256(ascii(_normalize_module(tree)).encode()).hexdigest()}"


def is_comparable(digest: str) -> bool:
    """Return whether the digest was computed by the current version of the algorithm."""
    return digest.startswith(f"{SCHEME}:")


def _normalize_module(tree: ast.Module) -> Any:
    imports = {ascii(_serialize_node(node)) for statement in tree.body for node in _split_imports(statement)}
    return sorted(imports), _serialize_node(
        [node for node in tree.body if not isinstance(node, (ast.Import, ast.ImportFrom))]
    )


def _split_imports(statement: ast.stmt) -> Iterator[ast.stmt]:
    """Split an import statement into one statement per imported name."""
    match statement:
        case ast.Import(names=names):
            yield from (ast.Import([name]) for name in names)
        case ast.ImportFrom(module=module, names=names, level=level):
            yield from (ast.ImportFrom(module, [name], level) for name in names)


def _serialize_node(node: Any) -> Any:
    match node:
        case ast.Constant(value=value):
            return type(value).__name__, repr(value)
        case ast.AST():
            fields = [
                (name, _serialize_node(value)) for name, value in ast.iter_fields(node) if name not in _IGNORED_FIELDS
            ]
            # Skip empty fields, because some Python versions omit them from the tree.
            return type(node).__name__, *(field for field in fields if field[1] not in (None, []))
        case list():
            return [_serialize_node(child) for child in node if not _is_ignored(child)]
        case _:
            return node


def _is_ignored(node: Any) -> bool:
    match node:
        case ast.Pass() | ast.Expr(value=ast.Constant()):
            return True
        case ast.Assign(targets=[target]) | ast.AnnAssign(target=target) | ast.AugAssign(target=target):
            return isinstance(target, ast.Name) and target.id in _GRAPH_ATTRIBUTES
        case _:
            return False
