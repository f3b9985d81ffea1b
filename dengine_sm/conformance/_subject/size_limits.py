"""Guesses from the syntax tree which size limits the author's code sets for its collections."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterator, Sequence

import attrs

from dengine_sm.conformance._subject.authors_code import AuthorsCode, computed

_ADDING = {"add", "append", "appendleft", "insert", "setdefault", "update"}
_CONTAINERS = {"dict", "list", "set", "deque", "defaultdict", "OrderedDict", "Counter"}
_OWN_SIZE = re.compile(r"len\(self\.(\w+)\)")
_SQL_LIMIT = re.compile(r"(?is)\bselect\b.*\b(?:limit|offset) +(\d*)")


@attrs.frozen
class SizeLimit:
    """A number of items at which the code treats a collection differently."""

    items: int
    path: str
    line: int
    attribute: str
    """The name of the collection, if the code asks for `len(self.name)`; otherwise empty."""

    def __str__(self) -> str:
        path = self.path.removeprefix(os.path.join(os.getcwd(), ""))
        return f"the limit of {self.items:,} items at {path}:{self.line}"


def size_limits(code: AuthorsCode) -> list[SizeLimit]:
    """Return the limits in such code as `len(self.seen) > MOST` or `deque(maxlen=500)`.

    Other constants, such as the largest amount or the longest command, are left out.
    """
    statements = ((statement, file) for file in code.files for statement in file.reached)
    nodes = {node: file for statement, file in statements for node in ast.walk(statement)}
    collections = {name for node in nodes for name in _collections_in(node)} - {""}

    integers = code.named_integers()
    for name, value in (pair for node in nodes for pair in _bindings_in(node)):
        if (number := computed(value, integers)) is not None:
            integers.setdefault(name, number)

    limits: dict[tuple[int, str], SizeLimit] = {}
    for node, file in nodes.items():
        for bound in _bounds_in(node, collections):
            if items := computed(bound, integers):
                attribute = "".join(_OWN_SIZE.findall(ast.unparse(node))[:1])
                limit = SizeLimit(items, file.path, bound.lineno, attribute)
                limits.setdefault((items, attribute), limit)
    return [*limits.values()]


def _name(node: ast.AST) -> str:
    """Return the last name in an expression, such as `jobs` in `self.jobs[queue]`."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name
        case ast.Subscript(inner) | ast.Call(inner):
            return _name(inner)
    return ""


def _bindings_in(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yield (name, value expression) for an assignment, or for each parameter with a default."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            yield from zip(map(_name, targets), values, strict=False)
        case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
            yield _name(target), value
        case ast.arguments(args=parameters, defaults=defaults):
            yield from zip(
                (parameter.arg for parameter in parameters[::-1]), defaults[::-1], strict=False
            )


def _collections_in(node: ast.AST) -> Iterator[str]:
    """Yield the names that a piece of code uses for a collection that it may add to."""
    match node:
        case ast.Subscript(owner, _, ast.Store()):
            yield _name(owner)
        case ast.Attribute(owner, method) if method in _ADDING:
            yield _name(owner)

    for name, value in _bindings_in(node):
        if isinstance(value, ast.Dict | ast.List) or _name(value) in _CONTAINERS:
            yield name


def _bounds_in(node: ast.AST, collections: set[str]) -> Sequence[ast.expr]:
    """Return the expressions in a piece of code that may bound the size of a collection."""

    def is_size(part: ast.AST) -> bool:
        match part:
            case ast.Call(ast.Name("len"), [owner]):
                return _name(owner) in collections
        return False

    match node:
        case ast.Compare(left, _, others) if any(map(is_size, ast.walk(node))):
            return [left, *others]
        case ast.BinOp(left, ast.Sub() | ast.Mod(), bound) if is_size(left):
            return [bound]
        case ast.keyword("maxlen", bound):
            return [bound]
        case ast.Subscript(owner, ast.Slice(lower, upper)):
            if not collections.isdisjoint(map(_name, ast.walk(owner))):
                ends = filter(None, [lower, upper])
                return [end.operand if isinstance(end, ast.UnaryOp) else end for end in ends]
        case ast.Call(_, [ast.Constant() | ast.JoinedStr() as text, *_]):
            if sql_limit := _SQL_LIMIT.search(ast.unparse(text)):
                literal = ast.copy_location(ast.Constant(int(sql_limit[1] or 0)), text)
                return [literal, *(part for part in ast.walk(node) if isinstance(part, ast.expr))]

    return []
