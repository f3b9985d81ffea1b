"""Reads from an author's source whether a function may call itself, also by way of others.

Functions are matched by their names, and a false match only costs time. In the graph of calls, a
method of the machine is `self.NAME`, a method of any other class is `.NAME`, and a function `NAME`.
So `self.rows.get(key)` in the machine's own `get` is no recursion, but `self.parent.depth()` in the
`depth` of an item is.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection, Iterator
from graphlib import CycleError, TopologicalSorter

from dengine_sm.conformance._subject.authors_code import AuthorsCode

_Function = ast.FunctionDef | ast.AsyncFunctionDef
_OF_THE_MACHINE = "self."
_OF_AN_ITEM = "."


def is_recursive(code: AuthorsCode, machine: type) -> bool:
    """Tell whether the code of a machine has a cycle of calls."""
    own_classes = {cls.__name__ for cls in machine.__mro__}
    tops = [top for file in code.files for top in file.reached]
    functions = [found for top in tops for found in _functions_in(top, "", own_classes)]
    properties = {function.name for _, function in functions if _is_property(function)}

    called: dict[str, set[str]] = defaultdict(set)
    for prefix, function in functions:
        receivers = {"self", "cls", *own_classes} if prefix == _OF_THE_MACHINE else own_classes
        called[prefix + function.name].update(_names_in(function))
        called[prefix + function.name].update(_members_in(function, receivers, properties))

    try:
        TopologicalSorter(called).prepare()
    except CycleError:
        return True
    return False


def _functions_in(
    node: ast.AST, prefix: str, own_classes: Collection[str]
) -> Iterator[tuple[str, _Function]]:
    """Yield each function in a syntax tree, with the prefix of its name in the graph."""
    if isinstance(node, _Function):
        yield prefix, node
        prefix = ""
    elif isinstance(node, ast.ClassDef):
        prefix = _OF_THE_MACHINE if node.name in own_classes else _OF_AN_ITEM

    for child in ast.iter_child_nodes(node):
        yield from _functions_in(child, prefix, own_classes)


def _is_property(function: _Function) -> bool:
    return any("property" in ast.unparse(decorator) for decorator in function.decorator_list)


def _names_in(function: _Function) -> set[str]:
    """Return the names that a function reads, except those of its own variables."""
    nodes = [*ast.walk(function)]
    names = [node for node in nodes if isinstance(node, ast.Name)]

    variables = {node.arg for node in nodes if isinstance(node, ast.arg)}
    variables |= {name.id for name in names if isinstance(name.ctx, ast.Store)}
    return {name.id for name in names} - variables


def _members_in(
    function: _Function, machine_receivers: Collection[str], properties: Collection[str]
) -> Iterator[str]:
    """Yield the methods and properties that a function may use, as the graph names them."""
    nodes = [*ast.walk(function)]
    called = {node.func for node in nodes if isinstance(node, ast.Call)}

    for node in nodes:
        if not isinstance(node, ast.Attribute):
            continue

        receiver = ast.unparse(node.value)
        if receiver in machine_receivers:
            yield _OF_THE_MACHINE + node.attr
        elif receiver != "super()" and (node in called or node.attr in properties):
            yield _OF_AN_ITEM + node.attr
