"""Finds this program's function for a stored task, also after the function has moved."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import resolve_name
from typing import Any

from dengine_sm.application._model.task_records import StoredTask, TaskSignature
from dengine_sm.application._model.tasks import Task
from dengine_sm.application._types.record_origins import Omitted

_MISFIT = "its stored arguments do not fit its parameters"


class MissingTaskError(TypeError):
    """This program lacks the function of a stored task, or has it with other parameters."""


def defined_tasks() -> int:
    """Return how many task functions this process has defined, to notice new imports."""
    return sum(map(len, [*Task._known.values()]))


def task_marks(signatures: Iterable[TaskSignature]) -> set[str]:
    """Return the `Secret` marks of this program's functions for some stored signatures."""
    marks: set[str] = set()
    for signature in signatures:
        for module, task in [*Task._known.get(signature.name, {}).items()]:
            if module not in signature.namesakes:
                with suppress(Exception):  # A wrong annotation fails the task itself.
                    marks |= task._marks
    return marks


def code_in(stored: StoredTask) -> int:
    """Return a digest of the code of a stored task's function; 0 if it is not imported."""
    task = Task._known.get(stored.name, {}).get(stored.module)
    return task._code if task else 0


def is_edited(stored: StoredTask, code: int) -> bool:
    """Tell whether a stored task's function was edited since `code_in` returned `code`.

    The result is False if either digest is unknown.
    """
    return bool(code) and code_in(stored) not in (0, code)


def stored_call(
    stored: StoredTask,
    signatures: Sequence[TaskSignature],
    machine: Any = None,
    *,
    has_secrets: bool = False,
) -> tuple[Task[Any, Any], Any]:
    """Return this program's function for a stored task, and the task's arguments by name.

    If `machine`, the machine's class, is given, this also imports the task's module when the task
    is not defined yet. With `has_secrets`, an error shows no argument.

    Raises:
        MissingTaskError: this program cannot run the task, but other code may be able to.
    """
    arguments = stored.arguments
    task, earlier = function_of(stored, signatures, machine)
    # The types are read outside the `try`, so a wrong annotation is a failure, not a missing task.
    types = task._types
    try:
        if arguments.keys() != types.keys():
            task._signature.bind(**arguments)
        return task, {
            name: task._decode(name, data, stored.id, earlier)[0]
            for name, data in arguments.items()
        }
    except TypeError as exc:
        # The error of a decoder quotes the argument.
        cause = _MISFIT if has_secrets or task._marks else exc
        raise MissingTaskError(f"{stored.name}: {cause}") from None


def function_of(
    stored: StoredTask, signatures: Sequence[TaskSignature], machine: Any = None
) -> tuple[Task[Any, Any], list[dict[str, Any]]]:
    """Return this program's function for a stored task, and the parameter types it has ever had.

    The second result has a dict for each stored signature of the function, with the stored type
    (shape) of each parameter. `machine` and the errors are as in `stored_call`.
    """
    module = stored.module
    name = stored.name
    own_signatures = [
        signature
        for signature in signatures
        if signature.module == module and signature.name == name
    ]
    if machine is not None and module not in Task._known.get(name, ()):
        _import_if_present(module)
        for other in () if module in Task._known.get(name, ()) else _imported_for(name, machine):
            _import_if_present(other)

    known = Task._known.get(name, {})
    if (task := known.get(module)) is None:
        # The function may have moved to another module. A function of the same name that already
        # existed when the task was stored is a different task, so its module is ruled out.
        moved = known.keys() - {
            other for signature in own_signatures for other in signature.namesakes
        }
        if len(moved) != 1:
            text = f"this program has no task {name}; it was in the module {module}"
            raise MissingTaskError(text)
        task = known[moved.pop()]

    return task, [signature.shapes for signature in own_signatures]


def unknown_keys_of(stored: StoredTask, signatures: Sequence[TaskSignature]) -> Omitted:
    """Return the optional keys that a task's argument types have gained since it was stored.

    `stored_call` must have succeeded for the task.
    """
    task, earlier = function_of(stored, signatures)
    return task._unknown_keys(stored, earlier)


def is_run_of(stored: StoredTask, module: str, name: str) -> bool:
    """Tell whether a stored task may belong to a function, which may have moved to `module`."""
    has_moved = stored.module not in Task._known.get(name, ())
    return stored.name == name and (stored.module == module or has_moved)


def _import_if_present(module: str) -> None:
    try:
        if module not in ("__main__", "__mp_main__"):
            import_module(module)
    except ModuleNotFoundError as exc:
        if not f"{module}.".startswith(f"{exc.name}."):
            raise  # The module exists, but one of its own imports is missing.


def _imported_for(name: str, machine: Any) -> Iterator[str]:
    """Yield the modules that may define the task `name`, judging by the machine's methods.

    These are the modules that a method imports in its body, if that body also uses `name`.
    """
    for member in (attribute for base in machine.__mro__ for attribute in vars(base).values()):
        function = inspect.unwrap(getattr(member, "function", member))
        if inspect.isfunction(function) and name in function.__code__.co_names:
            steps = [*dis.get_instructions(function)]
            for level, names, step in zip(steps, steps[1:], steps[2:], strict=False):
                if step.opname == "IMPORT_NAME":
                    relative = "." * (level.argval or 0) + step.argval
                    module = resolve_name(relative, function.__globals__.get("__package__"))
                    yield from (
                        module,
                        *(f"{module}.{imported}" for imported in names.argval or ()),
                    )
