"""Keeps the author's names apart from the contract's, such as a cache's own `flush`.

This module handles only subclasses of `SimpleStateMachine`. The node calls such a machine through
an adapter, which implements the whole `StateMachine` contract. Looked up on the adapter, a name has
the contract's meaning; looked up on the machine, it has the author's meaning. The docstring of
`SimpleStateMachine` teaches the rule that tells an override from an author's own method.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from dengine_sm._adapters.capabilities import OPTIONAL_METHODS
from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._adapters.simple.definition import DECLARATIONS
from dengine_sm._adapters.simple.inferred_calls import calls_inherited, code_of
from dengine_sm._adapters.simple.runner import Runner
from dengine_sm._adapters.simple.subclass import RUNNERS, SubclassRunner, runner_of, supplied_to
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.signatures import attribute, methods_of, mismatches
from dengine_sm.contract import StateMachine

_MISSING: Any = object()
_REQUIRED = methods_of(StateMachine)
_DECLARED = {**OPTIONAL_METHODS, **_REQUIRED}
_ALWAYS_SHARED = {*_REQUIRED, "query", "handle_query"}
VALUES = {"directory", "loaded_format"}
_READS = {"query", "get", "get_many", "len", "scan_prefix"}
"""The read methods that a subclass may write for the node, which calls them in the machine's
thread.
"""
_COROUTINES = {"apply_chunk", "generate_snapshot_data", "apply_snapshot_from_file"}
_UNMISTAKABLE = {*_COROUTINES, "settings_command", "limit_answers", "destroy_state"}
_DISPENSABLE = {*_REQUIRED, "prepare"}
"""The names of the contract's methods, such as `flush`, whose overrides a node can do without.

If a `SimpleStateMachine` subclass defines one without `@override` or a call of `super()`, the node
takes it for an unrelated method of the author's, and does not call it. The names in `_READS` and
`_UNMISTAKABLE` are exceptions.
"""
_WARNING = (
    "%s.%s has the name of a method of the contract. The node takes it for the machine's own, and "
    "does not call it. Rename it, or mark it with @typing.override (typing_extensions.override "
    "on Python 3.11) if the node should call it"
)
_NO_ANSWER = {"next_deadline": None, "times": (0, 0)}
"""The results that a node gets if a subclass's `next_deadline` or `times` fails.

A node calls these optional methods whenever a machine has them, but the author may have used the
name for something else. Such a method may raise, or return the wrong type.

The optional method `users` has no such result, because after an error in it a server must not go on
without a login.
"""
_MISTAKEN = (
    "%s.%s has the name of a method of the contract, so the node calls it, but it %s. The node "
    "ignores that. Rename the method"
)
FORWARDERS: dict[str, object] = {}
"""The original methods of `SimpleStateMachine` by name, which only forward to the adapter.

A method of that class which differs from its entry here was patched by a program.
"""

logger = logging.getLogger("dengine_sm.node")


class _NoDirectoryError(AttributeError):
    """An object that was built without a directory has read an attribute that needs one."""

    def __str__(self) -> str:
        name = self.args[0]
        return (
            f"{name}() needs a directory for this: use dengine_sm.connect({name}, directory), or "
            f"dengine_sm.without_node({name}, directory) in a unit test"
        )


class _SharedName:
    """A descriptor that lets one attribute name mean different things to a machine and to its node.

    For example, a `SimpleStateMachine` subclass may define `flush` for its own use, although the
    `StateMachine` contract has a `flush` too. This descriptor replaces that attribute in the
    subclass. The machine's code gets the author's method through `__get__`, and the node gets the
    contract's method through `of_node`.

    Args:
        cls: the subclass.
        name: the name of the attribute.
        for_node: the class whose attribute the node gets; None if it gets none.
    """

    def __init__(self, cls: type, name: str, for_node: type | None) -> None:
        self._cls = cls
        self._name = name
        self._for_node = for_node
        self.own = vars(cls).get(name, _MISSING)
        first = next(filter(_is_defined, (_defined_in(base, name) for base in cls.__mro__)), None)
        self._storage: Any = first if inspect.isdatadescriptor(first) else None
        """The slot or property that the user's class defines under this name, or None.

        With None, a value that is assigned to the attribute is kept in the object's `__dict__`.
        """
        self._is_inherited = _is_ours(for_node)
        self._may_be_own = (
            name in _NO_ANSWER and for_node is not None and _is_guessed(cls, for_node, name)
        )

    def __get__(self, machine: Any, owner: type | None = None) -> Any:
        runner = RUNNERS.get(id(machine))
        name = self._name
        # The descriptor was reached through the class, or through `super()` in a subclass.
        if machine is None or (runner and type(machine) is not self._cls):
            return self._of_class(machine, owner)
        if runner and not runner.thread.is_current:
            value = self._of_author(machine, owner, runner)
            is_read = name in _READS and callable(value) and not _is_ours(value)
            return _in_thread(runner, value) if is_read else value
        return self._of_author(machine, owner, runner)

    def _of_author(self, machine: Any, owner: type | None, runner: SubclassRunner | None) -> Any:
        """Return what the attribute means to the machine's own code."""
        name = self._name
        if self._storage is not None:
            with suppress(AttributeError):
                return self._storage.__get__(machine, owner)
        elif name in vars(machine):
            return vars(machine)[name]

        if runner and name in runner.patches:
            return runner.patches[name]

        if name in VALUES:
            given = None if runner else supplied_to(machine).get(name)
            if value := given or getattr(runner_of(machine), name, None):
                return value
            if not hasattr(self._cls, name):
                raise _NoDirectoryError(type(machine).__name__)

        return self._of_class(machine, owner)

    def _of_class(self, machine: Any, owner: Any) -> Any:
        if self.own is _MISSING:
            return getattr(super(self._cls, owner if machine is None else machine), self._name)
        return _bound(self.own, machine, owner)

    def of_node(self, adapter: SubclassAdapter) -> Any:
        """Return what the node gets when it looks this attribute up on the machine's adapter.

        That is a test's patch, a deliberate override, or the contract's default. It is not a method
        that the author has given the same name for another purpose.
        """
        name = self._name
        cls = self._for_node
        machine = adapter.author
        runner = adapter.runner

        if name in runner.patches:
            return runner.patches[name]
        if name in _READS and callable(read := vars(machine).get(name)):
            return _in_thread(runner, read)
        if self._is_inherited and getattr(cls, name) is FORWARDERS.get(name):
            return getattr(Adapter, name).__get__(adapter)
        if cls is None:
            raise AttributeError(f"{self._cls.__name__}.{name} exists only for the machine's code")

        member = _bound(_defined_in(cls, name), machine, self._cls)
        if self._may_be_own:
            return lambda: _answer_if_fitting(runner, name, member)
        return _in_thread(runner, member) if name in _READS and not _is_ours(cls) else member

    def __set__(self, machine: Any, value: object) -> None:
        runner = RUNNERS.get(id(machine))
        # A function that another thread assigns is a test's patch, which the node has to call too.
        if runner and not runner.thread.is_current and callable(value):
            runner.patches[self._name] = value
        elif self._storage is not None:
            self._storage.__set__(machine, value)
        else:
            vars(machine)[self._name] = value

    def __delete__(self, machine: Any) -> None:
        if (runner := RUNNERS.get(id(machine))) and callable(runner.patches.get(self._name)):
            del runner.patches[self._name]
        elif self._storage is not None:
            self._storage.__delete__(machine)
        elif vars(machine).pop(self._name, _MISSING) is _MISSING:
            raise AttributeError(self._name)


class SubclassAdapter(Adapter):
    """The adapter of a `SimpleStateMachine` subclass.

    It gives the node the subclass's overrides and declarations, and the methods that a program has
    assigned to the machine.
    """

    runner: SubclassRunner

    def __init__(self, runner: SubclassRunner) -> None:
        super().__init__(runner)
        self.author = runner.machine()

    def __getattr__(self, name: str) -> Any:
        shared = vars(self.runner.cls).get(name)
        if type(shared) is _SharedName:
            return shared.of_node(self)
        value = getattr(self.author, name)
        # The author's data, such as a list named `events`, must not pass for an optional method.
        if name in _DECLARED and not callable(value):
            raise AttributeError(name)
        return value


class _Overridable:
    """A descriptor that lets a user's subclass, or a test's patch, replace a member of `Adapter`.

    Without it, Python would find the member that `SubclassAdapter` inherits, and would never ask
    `SubclassAdapter.__getattr__` for the replacement.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, adapter: SubclassAdapter | None, owner: type) -> Any:
        if adapter is None:
            return getattr(Adapter, self._name)

        name = self._name
        # The lookup is repeated for each chunk, because a test may patch a machine that runs.
        shared = vars(adapter.runner.cls).get(name)
        return shared.of_node(adapter) if type(shared) is _SharedName else adapter.__getattr__(name)


for _name in (*_REQUIRED, "handle_query", *DECLARATIONS):
    setattr(SubclassAdapter, _name, _Overridable(_name))


def share_names(machine: object, names: Iterable[str] = ()) -> None:
    """Keep the attributes of a machine's class apart from the contract's with the same names.

    Each of the `names` gets a `_SharedName` descriptor in the class, unless it has one. Without
    `names`, this covers all names of the contract that the class has.
    """
    cls = type(machine)
    for name in sorted(names or {*_DECLARED, *_ALWAYS_SHARED, *VALUES}):
        owners = [base for base in cls.__mro__ if _is_defined(_defined_in(base, name))]
        if (owners or name in VALUES) and not isinstance(vars(cls).get(name), _SharedName):
            # An override may call `super()`, so it counts for the node only if every method that it
            # overrides counts too.
            inherited = next((base for base in owners if _is_ours(base)), None)
            overrides = owners[: owners.index(inherited)] if inherited else owners
            while overrides and _is_for_node(machine, overrides[-1], name):
                inherited = overrides.pop()
            setattr(cls, name, _SharedName(cls, name, inherited))


def class_attributes(cls: type) -> dict[str, object]:
    """Return the attributes that a class and its bases define, by name.

    For a name that has a `_SharedName` descriptor, the result has the original attribute.
    """
    return dict(_members(reversed(cls.__mro__)))


def _members(classes: Iterable[type]) -> list[tuple[str, object]]:
    names = [(cls, name) for cls in classes for name in [*vars(cls)]]
    members = [(name, _defined_in(cls, name)) for cls, name in names]
    return [(name, value) for name, value in members if _is_defined(value)]


def _is_for_node(machine: object, owner: type, name: str) -> bool:
    """Tell whether the method `name` of the class `owner` is meant for the node to call.

    The `StateMachine` contract has that name, but the author may have used it for something else.
    If the intent is not clear, a warning is logged.
    """
    cls = type(machine)
    method = _defined_in(owner, name)
    if not (callable(method) or isinstance(method, classmethod | functools.partialmethod)):
        return False
    if attribute(method, "__override__") or calls_inherited(method, {*cls.__mro__} - {owner}, name):
        return True
    if name in VALUES:
        return False
    # A method whose signature differs from the contract's is the author's own. An optional read
    # method is still passed on, so that the loader warns of it. `get` and `len` are not, because
    # the base class has them and can answer instead.
    if name in _DECLARED and mismatches(_DECLARED[name], _bound(method, machine, cls)):
        return name in _READS - _REQUIRED.keys()
    if name in _READS | _UNMISTAKABLE:
        return True

    used = _names_used(cls, name)
    # Ignoring an optional method that lacks `@override` could do harm: without `users`, a server
    # would demand no login. So the method counts as an override if the author evidently knows the
    # contract, or if the machine's own code cannot be calling it, by its name or through `getattr`.
    if name not in _DISPENSABLE and (
        _knows_contract(cls, owner, used) or not used & {name, "getattr"}
    ):
        return True

    if name not in used:
        logger.warning(_WARNING, owner.__name__, name)
    return False


def _authors_members(cls: type) -> list[tuple[str, object]]:
    return _members(base for base in cls.__mro__ if not _is_ours(base))


def _names_used(cls: type, outside: str) -> set[str]:
    """Return the names that the author's methods refer to, except in the method `outside`."""
    members = [member for name, member in _authors_members(cls) if name != outside]
    codes = [code for member in members for code in code_of(member)]
    return {word for code in codes for word in code.co_names}


def _knows_contract(cls: type, owner: type, used: set[str]) -> bool:
    """Tell whether a class shows that its author knows the full `StateMachine` contract.

    The signs are a member with the name of one of the `_COROUTINES`, or the name `SetUsers` in
    `used` or in the module of `owner`.
    """
    in_module = attribute(sys.modules.get(owner.__module__), "__dict__") or ()
    has_coroutine = any(name in _COROUTINES for name, _ in _authors_members(cls))
    return has_coroutine or "SetUsers" in {*used, *in_module}


def _is_guessed(cls: type, owner: type, name: str) -> bool:
    """Tell whether it is only a guess that a subclass's method implements the contract's method.

    It is a guess if the method lacks `@override`, and nothing else in the class shows that its
    author knows the full `StateMachine` contract. The name may then be a coincidence.
    """
    is_marked = attribute(_defined_in(owner, name), "__override__")
    return not (is_marked or _knows_contract(cls, owner, _names_used(cls, name)))


def _answer_if_fitting(runner: Runner, name: str, method: Callable[[], Any]) -> object:
    """Call a subclass's `next_deadline` or `times` for the node, and guard against a wrong result.

    The author may have used the name for something else. If the method raises or returns a wrong
    type, which would stop the node, this logs a warning and returns the value in `_NO_ANSWER`.
    """
    try:
        answer = method()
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

    warn_once(logger.name, _MISTAKEN, runner.cls.__name__, name, problem)
    return _NO_ANSWER[name]


def _in_thread(runner: Runner, read: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(read)
    def call(*args: object, **kwargs: object) -> object:
        def run() -> object:
            runner.before_other_call()
            return read(*args, **kwargs)

        return runner.thread.call(run)

    return call


def _defined_in(cls: type, name: str) -> Any:
    """Return the attribute `name` as the body of `cls` itself defines it, or `_MISSING`.

    If a `_SharedName` has replaced the attribute, the result is the original.
    """
    value = vars(cls).get(name, _MISSING)
    return value.own if isinstance(value, _SharedName) else value


def _is_defined(value: object) -> bool:
    return value is not _MISSING


def _is_ours(defined: object) -> bool:
    return attribute(defined, "__module__") in (
        "dengine_sm._adapters.simple",
        "dengine_sm.contract",
    )


def _bound(value: Any, machine: object, owner: type | None) -> Any:
    get = getattr(type(value), "__get__", None)
    return value if get is None else get(value, machine, owner)
