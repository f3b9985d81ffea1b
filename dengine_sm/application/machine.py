"""`Machine`: a replicated state machine as an ordinary, typed class.

The annotated fields are the state, methods marked with `command` change it, methods marked with
`query` read it. A machine works without a node, too: in a test, call its methods.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from datetime import datetime, timedelta
from functools import partial
from pkgutil import resolve_name
from random import Random
from typing import TYPE_CHECKING, Any, ClassVar, NewType, ParamSpec, Self, TypeVar, cast

from dengine_sm.application._containers import layout
from dengine_sm.application._model import definition
from dengine_sm.application._model.definition import Field
from dengine_sm.application._model.operations import Command, Operation, require
from dengine_sm.application._model.scope import BareScope, Scope
from dengine_sm.application._runtime.host import Application
from dengine_sm.application._types.scalars import EPOCH
from dengine_sm.plugins import Backend, hookimpl

P = ParamSpec("P")
M = TypeVar("M", bound="Machine")

Timer = NewType("Timer", int)
"""What `call_later` and `call_at` return: store it, and `cancel` with it."""

_MILLISECOND = timedelta(milliseconds=1)
_RESERVED = frozenset(
    [
        *("now", "random", "call_later", "call_at", "timers", "timer_count", "dengine_sm_backends"),
        *("fields", "operations", "versions", "version", "data_name", "defined_at", "converters"),
    ]
)
"""A subclass may use every other name. Adding one here could stop a user's class from loading."""


class _PlainField:
    """Reads a field that is no container; on the class, it is the default."""

    def __init__(self, name: str, default: Any) -> None:
        self._name, self._default = name, default

    def __get__(self, machine: Machine | None, owner: type) -> Any:
        return self._default if machine is None else machine.__scope__.read(self._name)


class _ContainerField:
    """Makes a container when it is first used; on the class, it is what `table` returned."""

    def __init__(self, name: str, declared: Any) -> None:
        self._name, self._declared = name, declared

    def __get__(self, machine: Machine | None, owner: type) -> Any:
        name = self._name
        if machine is not None:
            scope = machine.__scope__
            vars(machine)[name] = held = scope.binding.container(name, scope.rows, scope.loans)
            return held
        if self._declared is None:
            raise AttributeError(f"type object {owner.__name__!r} has no attribute {name!r}")
        return self._declared


class _Now:
    """Reads the time of the scope; on the class, it is the epoch."""

    def __get__(self, machine: Machine | None, owner: type) -> datetime:
        if machine is None:
            return EPOCH
        scope = machine.__scope__
        scope.has_read_time = True
        return EPOCH + scope.time_ms * _MILLISECOND


class Machine:
    """Base of application state machines.

    `class Inventory(Machine, version=1)` declares fields and methods. A field is a `dict`, `set`,
    `list` or `Table`, which begins empty, or a single value with a default.

    Stored data is identified by the name of the root class; `data_name` keeps that of a class that
    was renamed or deleted. `dropped` names fields that were removed, so that their data is deleted.
    `key_retention` is how long idempotency keys are remembered, 24 hours unless given.
    """

    fields: ClassVar[Mapping[str, Field]] = {}
    operations: ClassVar[Mapping[str, Operation[Any, Any, Any]]] = {}
    versions: ClassVar[Mapping[int, type[Machine]]] = {}
    """The class of each version that this code knows."""
    version: ClassVar[int] = 0
    data_name: ClassVar[str] = ""
    defined_at: ClassVar[str] = ""
    """File and line, for messages."""
    converters: ClassVar[Mapping[str, Callable[[Any], Any]]] = {}
    """For fields whose type differs from that in the version before: what converts a value."""
    __dropped__: ClassVar[frozenset[str]] = frozenset()
    __key_retention_ms__: ClassVar[int] = timedelta(hours=24) // _MILLISECOND

    now: datetime = cast("datetime", _Now())
    """When the command runs; never before the time of an earlier one."""
    __scope__: Scope

    def __init_subclass__(
        cls,
        *,
        version: int = 1,
        data_name: str = "",
        dropped: Iterable[str] = (),
        key_retention: timedelta | None = None,
    ) -> None:
        """Read the types of fields and methods; raise TypeError for what cannot work."""
        frame = sys._getframe(1)
        definition.check_body(cls, Machine, _RESERVED)
        if version <= cls.version:
            raise TypeError(
                f"{cls.__name__}: inherits the data of {cls.data_name}, whose version "
                f"{cls.version} has to stay as it is: expected version={cls.version + 1} or more"
            )
        if key_retention is not None:
            if not isinstance(key_retention, timedelta) or key_retention < _MILLISECOND:
                raise TypeError(f"{cls.__name__}: expected a positive timedelta as key_retention")
            cls.__key_retention_ms__ = key_retention // _MILLISECOND
        cls.version = version
        cls.defined_at = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        cls.data_name = data_name or cls.data_name or cls.__name__
        cls.versions = {**cls.versions, version: cls}
        own = definition.fields_of(cls, cls.fields, frame.f_locals)
        cls.converters = definition.converters_of(cls, cls.fields, own)
        cls.fields = {**cls.fields, **own}
        cls.__dropped__ |= {dropped} if isinstance(dropped, str) else {*dropped}
        if declared := cls.__dropped__ & {one.stored_as for one in cls.fields.values()}:
            raise TypeError(f"{cls.__name__}.{min(declared)}: is dropped, and still declared")
        cls.operations = definition.operations_of(cls, frame.f_locals)
        for name, operation in cls.operations.items():
            setattr(cls, name, operation)
        for name, field in cls.fields.items():
            if field.container is None:
                setattr(cls, name, _PlainField(name, field.default))
            else:
                setattr(cls, name, _ContainerField(name, getattr(cls, name, None)))

    def __init__(self) -> None:
        BareScope(self)

    def __setattr__(self, name: str, value: Any) -> None:
        field = self.fields.get(name)
        if field is None:
            raise AttributeError(f"{type(self).__name__} declares no field {name!r}")
        if field.container is None:
            self.__scope__.write(name, value)
        elif value is not getattr(self, name):  # it is after `+=` or `|=`, which change it in place
            raise AttributeError(
                f"{type(self).__name__}.{name} is a {field.container.__name__}: change its items"
            )

    def __deepcopy__(self, memo: object) -> Self:
        copy = object.__new__(type(self))
        if self.__scope__.loans is not None and not self.__scope__.rows.has_savepoint:
            self.__scope__.loans.settle()
        scope = BareScope(copy, dict(self.__scope__.rows.scan(b"", None)))
        scope.set_times(self.__scope__.time_ms, self.__scope__.elapsed_ms)
        return copy

    @classmethod
    @hookimpl
    def dengine_sm_backends(cls) -> list[Backend]:
        """Return the backend that an entry point gets when it names this class."""

        def workload() -> Any:
            return resolve_name("dengine_sm.conformance.machine:machine_workload")(cls)

        summary = inspect.cleandoc(cls.__doc__ or "").partition("\n")[0]
        create = partial(Application, cls)
        return [
            Backend(cls.__qualname__, create, summary=summary, workload=workload, on_engine=create)
        ]

    # What commands use

    @property
    def random(self) -> Random:
        """Random numbers with a logged seed, so that a recorded history can repeat them."""
        return self.__scope__.random()

    @property
    def timers(self) -> MutableMapping[int, Any]:
        """Scheduled commands by number: uses the wall clock, due in ms, call."""
        return self.__scope__.timers

    @property
    def timer_count(self) -> int:
        """How many commands were ever scheduled."""
        count: int = layout.read(self.__scope__.rows, layout.TIMER_COUNT, 0)
        return count

    def call_later(
        self: M, delay: timedelta, call: Command[M, P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Timer:
        """Run a command once, after so much time of the log has passed."""
        due_ms = self.__scope__.elapsed_ms + self.__scope__.timers.in_ms(delay)
        return _schedule(self, 0, due_ms, call, args, kwargs)

    def call_at(
        self: M, when: datetime, call: Command[M, P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Timer:
        """Run a command once, when the wall clock shows a time, or soon after."""
        return _schedule(self, 1, self.__scope__.timers.in_ms(when - EPOCH), call, args, kwargs)

    if TYPE_CHECKING:
        cancel: Any  # so that a command of this name may have any signature
    else:

        def cancel(self, timer: Timer) -> bool:
            """Forget a scheduled command; return False if it has run already.

            A class with a `cancel` of its own calls `super().cancel(timer)`.
            """
            return self.timers.pop(timer, None) is not None


def _schedule(
    machine: Machine, by_wall_clock: int, due_ms: int, call: Any, args: Any, kwargs: Any
) -> Timer:
    require(Command, call)
    if call.name not in machine.operations:
        raise TypeError(f"expected a command of {type(machine).__name__}, observed {call!r}")
    operation, timers = machine.operations[call.name], machine.__scope__.timers
    data = timers.call_of(operation, operation.bind(args, kwargs))
    return Timer(timers.add((by_wall_clock, due_ms, data)))
