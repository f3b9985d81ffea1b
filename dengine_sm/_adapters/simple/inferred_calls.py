"""Reads from bytecode which names a method of a `SimpleStateMachine` subclass uses.

A method that calls the inherited method of the same name, as through `super()`, counts as an
override of the contract's method; see `names`. The docstring of `SimpleStateMachine` promises that.
The inference is never applied to a `PlainStateMachine`.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import CodeType
from typing import Any

from dengine_sm._base.signatures import attribute

_LOADS_ATTRIBUTE = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_FILLERS = ("EXTENDED_ARG", "PRECALL", "PUSH_NULL")


def calls_inherited(method: object, others: Iterable[type], name: str) -> bool:
    """Tell whether a method's code uses `super().name`, or `Base.name` for a class in `others`."""
    bases = {base.__name__ for base in others if hasattr(base, name)}
    for code in code_of(method):
        steps = [
            instruction
            for instruction in dis.get_instructions(code)
            if instruction.opname not in _FILLERS
        ]
        super_lines = {
            _line_of(instruction) for instruction in steps if instruction.argval == "super"
        }
        for before, step in pairwise(steps):
            # Before Python 3.12, `super` is called as any other function is.
            is_super = before.opname == "CALL" and _line_of(before) in super_lines
            if step.argval != name or step.opname not in _LOADS_ATTRIBUTE:
                continue
            if is_super or step.opname == "LOAD_SUPER_ATTR" or before.argval in bases:
                return True

    return False


def _line_of(step: dis.Instruction) -> int | None:
    return step.positions.lineno if step.positions else None


def code_of(member: Any) -> Iterator[CodeType]:
    """Yield the code of a method, and that of the functions within it."""
    code = attribute(inspect.unwrap(attribute(member, "fget") or member), "__code__") or member
    if isinstance(code, CodeType):
        yield code
        for inner in code.co_consts:
            yield from code_of(inner)
