"""Finds the author's statements that may write state, by their form and by names alone."""

from __future__ import annotations

import ast
from collections.abc import Iterable

from dengine_sm.contract import StateMachine
from dengine_sm.storage.engine import Engine

_WRITING = {"apply_chunk", "write", "flush"}
_OPTIONAL = "scan scan_prefix handle_query next_deadline open_shared_reader destroy_state"
_CHECKING = "check_pages skip_next_check is_as_written"
_OTHERS = {*dir(StateMachine), *dir(Engine), *_OPTIONAL.split(), *_CHECKING.split()} - _WRITING
"""The other methods that a node calls."""
_EFFECTS = ast.Expr | ast.Assign | ast.AugAssign | ast.Delete


def writing_statements(modules: Iterable[ast.Module]) -> set[ast.AST]:
    """Return the calls, assignments and deletions in the functions that `_WRITING` may lead to."""
    nodes = [node for one in modules for node in ast.walk(one)]
    functions = [one for one in nodes if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)]
    # A function that no other one names may handle a command, by way of a table or `getattr`.
    unnamed = {one.name for one in functions if one.name[:2] != "__"} - _names_in(functions)
    names = _WRITING | unnamed
    found = list[ast.AST]()
    while new := [one for one in functions if one.name in names - _OTHERS and one not in found]:
        found += new
        names = _names_in(new)
    return {node for one in found for node in ast.walk(one) if isinstance(node, _EFFECTS)}


def _names_in(trees: Iterable[ast.AST]) -> set[str]:
    return {getattr(at, "attr", getattr(at, "id", "")) for one in trees for at in ast.walk(one)}
