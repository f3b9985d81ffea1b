"""Guesses from the syntax tree which of the author's statements may write the machine's state."""

from __future__ import annotations

import ast
from collections.abc import Iterable

from dengine_sm.contract import StateMachine
from dengine_sm.storage.engine import Engine

_WRITING = {"apply_chunk", "write", "flush"}
_OPTIONAL = "scan scan_prefix handle_query next_deadline open_shared_reader destroy_state"
_CHECKING = "check_pages skip_next_check is_as_written"
_OTHERS = {*dir(StateMachine), *dir(Engine), *_OPTIONAL.split(), *_CHECKING.split()} - _WRITING
"""The methods that a node calls, other than those in `_WRITING`. Calls of them are not followed."""
_EFFECTS = ast.Expr | ast.Assign | ast.AugAssign | ast.Delete


def writing_statements(modules: Iterable[ast.Module]) -> set[ast.AST]:
    """Return the calls, assignments and deletions that applying, writing or flushing may run.

    The search starts at the methods in `_WRITING`, and at the functions that no function names. It
    follows calls by their names alone.
    """
    nodes = [node for module in modules for node in ast.walk(module)]
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]

    # A function that no other function names may handle a command, by way of a table or `getattr`.
    unreferenced_names = {node.name for node in functions if node.name[:2] != "__"} - _names_in(
        functions
    )

    names = _WRITING | unreferenced_names
    reached: list[ast.AST] = []
    while True:
        new = [
            function
            for function in functions
            if function.name in names - _OTHERS and function not in reached
        ]
        if not new:
            break
        reached += new
        names = _names_in(new)

    return {
        node for function in reached for node in ast.walk(function) if isinstance(node, _EFFECTS)
    }


def _names_in(trees: Iterable[ast.AST]) -> set[str]:
    return {
        getattr(node, "attr", getattr(node, "id", "")) for tree in trees for node in ast.walk(tree)
    }
