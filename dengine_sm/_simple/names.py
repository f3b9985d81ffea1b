"""Keeps the author's names apart from the contract's, such as a cache's own `flush`.

Each name that the two could share has two meanings. This package's code gets the contract's, except
in the machine's thread, where it only calls the author's methods. All other code gets the author's.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from dengine_sm._base.signatures import attribute, methods_of, mismatches
from dengine_sm._loader.capabilities import OPTIONAL_METHODS
from dengine_sm._simple.inferred_calls import calls_inherited, code_of
from dengine_sm._simple.runner import RUNNERS, Runner
from dengine_sm.contract import StateMachine, SupportsGetMany

_MISSING: Any = object()
_REQUIRED = methods_of(StateMachine)
_DECLARED = {**OPTIONAL_METHODS, **_REQUIRED, "get_multi": SupportsGetMany.get_many}
_ALWAYS_SHARED = {*_REQUIRED, "query", "handle_query"}
_VALUES = {"directory", "loaded_format", "_newest_snapshot"}
_READS = {"query", "get", "get_many", "get_multi", "len", "scan_prefix"}
"""A subclass writes these for the node, which calls them in the machine's thread."""
_COROUTINES = {"apply_chunk", "generate_snapshot_data", "apply_snapshot_from_file"}
_UNMISTAKABLE = {*_COROUTINES, "settings_command", "limit_answers", "destroy_state"}
_DISPENSABLE = {*_REQUIRED, "prepare"}
"""The node needs no subclass's version of these, unless that is a read or unmistakable."""
_DOUBT = (
    "%s.%s has the name of a method of the contract. The node takes it for the machine's own, and "
    "does not call it. Rename it, or mark it with @typing.override if the node should call it"
)

logger = logging.getLogger("dengine_sm.node")


class _SharedName:
    """Takes the place of an attribute in a subclass.

    Args:
        cls: the subclass.
        name: of the attribute.
        for_node: the class whose attribute the node gets; None if it gets none.
    """

    def __init__(self, cls: type, name: str, for_node: type | None) -> None:
        self._cls, self._name, self._for_node = cls, name, for_node
        self.own = vars(cls).get(name, _MISSING)
        first = next(filter(_is_defined, (_defined_in(one, name) for one in cls.__mro__)), None)
        self._storage: Any = first if inspect.isdatadescriptor(first) else None
        """The author's slot or property."""

    def __get__(self, machine: Any, owner: type | None = None) -> Any:
        runner, name = RUNNERS.get(id(machine)), self._name
        if machine is None or (runner and type(machine) is not self._cls):  # as through `super()`
            return self._of_class(machine, owner)
        if runner and not runner.thread.is_current:
            if _is_node_calling():
                return self._of_node(machine, runner)
            found = self._of_author(machine, owner, runner)
            is_read = name in _READS and callable(found) and not _is_ours(found)
            return _in_thread(runner, found) if is_read else found
        return self._of_author(machine, owner, runner)

    def _of_author(self, machine: Any, owner: type | None, runner: Runner | None) -> Any:
        name = self._name
        if self._storage is not None:
            with suppress(AttributeError):
                return self._storage.__get__(machine, owner)
        elif name in vars(machine):
            return vars(machine)[name]
        if runner and name in runner.attributes:
            return runner.attributes[name]
        return self._of_class(machine, owner)

    def _of_class(self, machine: Any, owner: Any) -> Any:
        if self.own is _MISSING:
            return getattr(super(self._cls, owner if machine is None else machine), self._name)
        return _bound(self.own, machine, owner)

    def _of_node(self, machine: Any, runner: Runner) -> Any:
        name, cls = self._name, self._for_node
        if name in runner.attributes:
            return runner.attributes[name]
        if name in _READS and callable(read := vars(machine).get(name)):
            return _in_thread(runner, read)
        if cls is None:
            raise AttributeError(f"{self._cls.__name__}.{name} exists only for the machine's code")
        found = _bound(_defined_in(cls, name), machine, self._cls)
        return _in_thread(runner, found) if name in _READS and not _is_ours(cls) else found

    def __set__(self, machine: Any, value: object) -> None:
        runner = RUNNERS.get(id(machine))
        # A function from another thread is a test's patch, which is meant for the node too.
        if runner and not runner.thread.is_current and (callable(value) or _is_node_calling()):
            runner.attributes[self._name] = value
        elif self._storage is not None:
            self._storage.__set__(machine, value)
        else:
            vars(machine)[self._name] = value

    def __delete__(self, machine: Any) -> None:
        if (runner := RUNNERS.get(id(machine))) and callable(runner.attributes.get(self._name)):
            del runner.attributes[self._name]
        elif self._storage is not None:
            self._storage.__delete__(machine)
        elif vars(machine).pop(self._name, _MISSING) is _MISSING:
            raise AttributeError(self._name)


def share_names(machine: object) -> None:
    """Prepare the class of a new machine, unless that was done for an earlier one."""
    cls = type(machine)
    for name in sorted({*_DECLARED, *_ALWAYS_SHARED, *_VALUES}):
        owners = [one for one in cls.__mro__ if _is_defined(_defined_in(one, name))]
        if (owners or name in _VALUES) and not isinstance(vars(cls).get(name), _SharedName):
            # An override may call `super()`, so all that it overrides must be the node's too.
            inherited = next((one for one in owners if _is_ours(one)), None)
            overrides = owners[: owners.index(inherited)] if inherited else owners
            while overrides and _is_for_node(machine, overrides[-1], name):
                inherited = overrides.pop()
            setattr(cls, name, _SharedName(cls, name, inherited))


def class_attributes(cls: type) -> dict[str, object]:
    """Return what a class and its bases define."""
    return dict(_members(reversed(cls.__mro__)))


def _members(classes: Iterable[type]) -> list[tuple[str, object]]:
    names = [(one, name) for one in classes for name in [*vars(one)]]
    return [(name, value) for one, name in names if _is_defined(value := _defined_in(one, name))]


def _is_for_node(machine: object, owner: type, name: str) -> bool:
    """Tell whether a class overrides a name on purpose; warn if that is doubtful."""
    cls, method = type(machine), _defined_in(owner, name)
    if not (callable(method) or isinstance(method, classmethod | functools.partialmethod)):
        return False
    if attribute(method, "__override__") or calls_inherited(method, {*cls.__mro__} - {owner}, name):
        return True
    if name in _VALUES:
        return False
    # A read of the wrong form is left to the loader's warning, if the base class has none.
    if name in _DECLARED and mismatches(_DECLARED[name], _bound(method, machine, cls)):
        return name in _READS - _REQUIRED.keys()
    if name in _READS | _UNMISTAKABLE:
        return True
    members = _members(one for one in cls.__mro__ if not _is_ours(one))
    codes = [code for other, member in members if other != name for code in code_of(member)]
    used = {word for code in codes for word in code.co_names}
    if name not in _DISPENSABLE:
        # Released programs rely on such a method, so it counts unless the machine may call it.
        in_module = attribute(sys.modules.get(owner.__module__), "__dict__") or ()
        knows_contract = "SetUsers" in {*used, *in_module} or _COROUTINES & dict(members).keys()
        if knows_contract or not used & {name, "getattr"}:
            return True
    if name not in used:
        logger.warning(_DOUBT, owner.__name__, name)
    return False


def _is_node_calling() -> bool:
    """Tell whether this package's code has used the attribute that calls this function."""
    return str(sys._getframe(2).f_globals.get("__name__")).startswith("dengine_sm.")


def _in_thread(runner: Runner, read: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(read)
    def call(*args: object, **kwargs: object) -> object:
        return runner.thread.call(lambda: read(*args, **kwargs))

    return call


def _defined_in(cls: type, name: str) -> Any:
    value = vars(cls).get(name, _MISSING)
    return value.own if isinstance(value, _SharedName) else value


def _is_defined(value: object) -> bool:
    return value is not _MISSING


def _is_ours(defined: object) -> bool:
    return attribute(defined, "__module__") in ("dengine_sm._simple", "dengine_sm.contract")


def _bound(value: Any, machine: object, owner: type | None) -> Any:
    get = getattr(type(value), "__get__", None)
    return value if get is None else get(value, machine, owner)
