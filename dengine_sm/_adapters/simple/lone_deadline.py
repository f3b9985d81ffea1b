"""Calls the `next_deadline` and `times` of a `SimpleStateMachine` that has no `on_deadline`.

Without `@override`, the name of such a method may be a coincidence. So a failure or a result of the
wrong type, which would stop the node, only causes a warning.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable

from dengine_sm._adapters.simple.runner import Runner
from dengine_sm._base.reporting.log_once import warn_once

_NO_ANSWER = {"next_deadline": None, "times": (0, 0)}
_MISTAKEN = (
    "%s.%s has the name of a method of the contract, so the node calls it, but it %s. The node "
    "ignores that. Rename the method"
)


def is_used_by(cls: type) -> bool:
    """Tell whether the source of a class, or of one of its bases, uses `self.next_deadline`.

    Such a method may change the state, as by taking the deadline from a heap. A call by the node
    would then lose data, while without that call the log only lacks some empty entries.
    """
    for base in cls.__mro__:
        for node in _syntax_of(base):
            match node:
                case ast.Attribute(value=ast.Name("self"), attr="next_deadline"):
                    return True
    return False


def _syntax_of(cls: type) -> Iterable[ast.AST]:
    """Return all nodes of a class's syntax tree; none if its source cannot be read."""
    try:
        source = inspect.getsource(cls)
        # A nested class is indented, so it parses only within a block.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except Exception:  # the class has no file, or its file was replaced after the import
        return ()
    return ast.walk(tree)


def ask(runner: Runner, name: str) -> object:
    """Call one of the two methods in the caller's thread, because the event loop must not wait."""
    machine = runner.machine()
    return _NO_ANSWER[name] if machine is None else getattr(machine, name)()


def ask_leniently(runner: Runner, name: str) -> object:
    """Call one of the two methods, and replace a failure or a wrong result by no answer."""
    try:
        answer = ask(runner, name)
    except Exception as exc:
        problem = f"has raised {type(exc).__name__}"
    else:
        match name, answer:
            case "next_deadline", int() | float():
                # A deadline that has passed is not reported. The node would append empty entries to
                # trigger it. But `apply` never gets those, so the deadline might stay due forever.
                return answer if answer > runner.elapsed_ms else None
            case "next_deadline", None:
                return None
            case "times", [int(), int()]:
                return tuple(answer)
        problem = f"has returned {type(answer).__name__}"

    warn_once("dengine_sm.node", _MISTAKEN, runner.cls.__name__, name, problem)
    return _NO_ANSWER[name]
