"""`Machine`: a replicated state machine as an ordinary, typed class.

The annotated fields are the state, methods marked with `command` change it, methods marked with
`query` read it. A machine works without a node, too: in a test, call its methods.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from datetime import UTC, datetime, timedelta
from functools import partial
from pkgutil import resolve_name
from random import Random
from types import NoneType
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Generic,
    NewType,
    ParamSpec,
    Self,
    TypeVar,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
    overload,
)

import attrs

from dengine_sm.application.containers import StateDict, StateList, StateSet, copied
from dengine_sm.application.values import Codec, codec_of
from dengine_sm.codec import encode
from dengine_sm.errors import DEngineError
from dengine_sm.plugins import Backend, hookimpl

P = ParamSpec("P")
R_co = TypeVar("R_co", covariant=True)
M = TypeVar("M", bound="Machine")
M_contra = TypeVar("M_contra", bound="Machine", contravariant=True)

EPOCH = datetime.fromtimestamp(0, UTC)
_ARRAYS = [encode([0] * length)[:1] for length in range(6)]
"""The first byte of a CBOR array, by length."""
_CONTAINERS = (StateDict, StateList, StateSet)
_PLAIN = (int, float, bool, str, bytes)
"""Their values are encoded as they are."""

Timer = NewType("Timer", int)
"""What `call_later` and `call_at` return: store it, and `cancel` with it."""


@dataclass_transform(kw_only_default=True, field_specifiers=(attrs.field,))
class Rejected(DEngineError):  # noqa: N818 - says what happened
    """Raised by a command that refuses; the state stays as it was.

    Annotated fields of a subclass reach the caller:

        class OutOfStock(Rejected):
            left: int

        raise OutOfStock(left=3)
    """

    message: str = attrs.field(default="", kw_only=False)

    kinds: ClassVar[dict[str, type[Rejected]]] = {}

    def __init_subclass__(cls) -> None:
        if "__init__" in vars(cls):
            raise TypeError(f"{cls.__name__}: expected annotated fields, not __init__")
        attrs.define(cls, slots=False, kw_only=True, eq=False, repr=False)
        cls.kinds[cls.__qualname__] = cls
        cls._names = sys._getframe(1).f_locals

    _names: ClassVar[Mapping[str, Any]] = {}

    @classmethod
    def _field_names(cls) -> list[str]:
        fields: Any = attrs.fields(cls)  # type: ignore[arg-type]  # attrs.define is applied below
        return [field.name for field in fields]

    @classmethod
    def _codecs(cls) -> dict[str, Codec]:
        hints = get_type_hints(cls, None, dict(cls._names))
        return {name: codec_of(hints[name], cls._names) for name in cls._field_names()}

    def encoded(self) -> dict[str, Any]:
        """Return the fields for the log's answer."""
        return {name: codec.encode(getattr(self, name)) for name, codec in self._codecs().items()}

    @staticmethod
    def decoded(kind: str, fields: dict[str, Any], names: Mapping[str, Any]) -> Rejected:
        """Return an exception of a class by its name; a plain one if that is not known here.

        Args:
            kind: name of the class.
            fields: encoded.
            names: of the command's module, because other modules may have the same ones.
        """
        found = names.get(kind)
        is_rejected = isinstance(found, type) and issubclass(found, Rejected)
        cls = found if is_rejected else Rejected.kinds.get(kind)
        if cls is not None:
            codecs = cls._codecs()
            with suppress(KeyError, TypeError):  # the node's class has other fields
                return cls(**{name: codecs[name].decode(value) for name, value in fields.items()})
        details = ", ".join(f"{name}={value!r}" for name, value in fields.items() if value != "")
        return Rejected(f"{kind}: {details}" if kind != "Rejected" else fields["message"])

    def __str__(self) -> str:
        fields = {name: getattr(self, name) for name in self._field_names()}
        message = fields.pop("message")
        details = ", ".join(f"{name}={value!r}" for name, value in fields.items())
        return (message and details and f"{message} ({details})") or message or details

    def __reduce__(self) -> Any:
        fields = {name: getattr(self, name) for name in self._field_names()}
        return partial(type(self), **fields), ()


attrs.define(Rejected, slots=False, eq=False, repr=False)


class CommandFailed(DEngineError):  # noqa: N818 - says what happened
    """A command raised something else than `Rejected`: it has a bug. The state is as before."""

    def __init__(self, error: str, file: str, line: int) -> None:
        super().__init__(f"{file}:{line}: {error}")
        self.error = error
        self.file = file
        self.line = line


class ConversionFailed(DEngineError):  # noqa: N818 - says what happened
    """A method `convert_...` raised, or returned what its field cannot store."""


class Operation(Generic[M_contra, P, R_co]):
    """A method that is called through a node, or directly in a test."""

    def __init__(self, function: Callable[Concatenate[M_contra, P], R_co]) -> None:
        self.function: Any = function
        self.version = 0
        """Of its class, which has a copy of each that it inherits."""
        self.data_name = ""
        """Of the same class."""
        self.name: str = function.__name__
        self.__doc__ = function.__doc__

    def __repr__(self) -> str:
        return f"<{type(self).__name__.lower()} {self.function.__qualname__}>"

    @overload
    def __get__(self, machine: None, owner: Any) -> Self: ...
    @overload
    def __get__(self, machine: Any, owner: Any) -> Callable[P, R_co]: ...
    def __get__(self, machine: Any, owner: Any) -> Any:
        return self if machine is None else partial(self.call, machine)

    def call(self, machine: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the method on a machine."""
        raise NotImplementedError

    def read_types(self, names: Mapping[str, Any]) -> None:
        """Read the types of arguments and result; raise TypeError if one cannot be encoded."""
        if inspect.iscoroutinefunction(self.function) or inspect.isgeneratorfunction(self.function):
            raise TypeError("expected def and return, not async def or yield")
        _, *parameters = inspect.signature(self.function).parameters.values()
        if any(one.kind is not one.POSITIONAL_OR_KEYWORD for one in parameters):
            raise TypeError("expected parameters with names, without *, ** or /")
        self.signature = inspect.Signature(parameters)
        self.names = names
        """Of the scope in which the class was defined, to resolve annotations."""
        hints = get_type_hints(self.function, None, dict(names))
        if missing := [
            name for name in (*self.signature.parameters, "return") if name not in hints
        ]:
            raise TypeError(f"expected an annotation of {', '.join(missing)}")
        self.result = codec_of(hints["return"], names, in_call=True)
        self.arguments = tuple(self.signature.parameters)
        self._may_be_none = NoneType in self.result.classes
        self.codecs = [codec_of(hints[name], names, in_call=True) for name in self.arguments]
        classes = [hints[name] for name in self.arguments]
        self._plain = classes if all(one in _PLAIN for one in classes) else None

    def belong_to(self, machine: type[Machine]) -> Self:
        """Give calls and answers the version of a class."""
        self.version, self.data_name = machine.version, machine.data_name
        count = len(self.arguments)
        array = encode([0] * count)[: -count or None]
        self._call_head = encode(self.version) + encode(self.name) + array
        self._answer_head = encode([self.version, None])[:-1]
        return self

    def to_bytes(self, args: tuple[Any, ...], kwargs: dict[str, Any], *session: int) -> bytes:
        """Return a call for the log, defaults included; raise TypeError for wrong arguments."""
        values: Any = args
        if kwargs or [*map(type, args)] != self._plain:
            values = self._encoded(args, kwargs)
        # The arrays are put together here, because cbor2 takes long for them.
        call = self._call_head
        for value in values:
            call += encode(value)
        if session:
            return _ARRAYS[5] + call + b"".join(map(encode, session))
        return _ARRAYS[3] + call

    def _encoded(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any]:
        if kwargs or len(args) != len(self.arguments):
            call = self.signature.bind(*args, **kwargs)
            call.apply_defaults()
            args = tuple(call.arguments.values())
        try:
            return [codec.encode(one) for codec, one in zip(self.codecs, args, strict=True)]
        except TypeError:
            for name, codec, value in zip(self.arguments, self.codecs, args, strict=True):
                with _named(f"{self.name}: {name}"):
                    codec.encode(value)
            raise

    def answer(self, result: Any) -> bytes | None:
        """Return a result for the log's answer, with the version that gave it; None for None."""
        if result is None and self._may_be_none:
            return None
        return self._answer_head + encode(self.result.encode(result))

    def decode(self, values: list[Any]) -> list[Any]:
        """Return the arguments of a call; raise TypeError if they do not fit."""
        if [*map(type, values)] == self._plain:
            return values
        if len(values) != len(self.codecs):
            raise TypeError(f"{self.name}: expected {len(self.codecs)} arguments")
        return [codec.decode(value) for codec, value in zip(self.codecs, values, strict=True)]


class Command(Operation[M_contra, P, R_co]):
    """Marks a method that may change the state.

    If it raises, nothing has changed, whether the caller catches the exception or not.
    """

    def call(self, machine: Machine, *args: Any, **kwargs: Any) -> Any:
        """Call the method; undo what it changed if it raises."""
        return machine.run(self.function, args, kwargs, read_only=False)


class Query(Operation[M_contra, P, R_co]):
    """Marks a method that only reads the state."""

    def call(self, machine: Machine, *args: Any, **kwargs: Any) -> Any:
        """Call the method; to change something is an error."""
        return machine.run(self.function, args, kwargs, read_only=True)


command, query = Command, Query
"""The decorators."""


def require(kind: type[Operation[Any, Any, Any]], call: object) -> None:
    """Raise TypeError unless a call is a method with the right mark."""
    if not isinstance(call, kind):
        name = kind.__name__.lower()
        raise TypeError(f"expected a method of a class, marked with @{name}, observed {call!r:.80}")


@attrs.frozen
class Field:
    """A part of the state: a plain value, or a container of plain values."""

    container: type | None
    """`dict`, `set`, `list`, or None for a plain value."""
    codecs: tuple[Codec, ...]
    """Of the value, or of the items; two for a dict."""
    default: Any

    def new(self, touched: list[Any]) -> Any:
        """Return what a new machine has."""
        checks = [codec.encode for codec in self.codecs]
        if self.container is dict:
            return StateDict[Any, Any](checks[0], checks[1], touched)
        if self.container is set:
            return StateSet[Any](StateDict[Any, Any](checks[0], lambda _: None, touched))
        if self.container is list:
            return StateList[Any](checks[0], touched)
        return self.default

    def converted(self, old: Any, convert: Callable[[Any], Any], touched: list[Any]) -> Any:
        """Return a field of the version before as this one; a dict converts its values later."""
        check = self.codecs[-1].encode

        def checked(value: Any) -> Any:
            try:
                new = convert(value)
                check(new)
            except RecursionError:
                raise  # of a command that called itself too often
            except Exception as exc:
                text = f"{convert.__qualname__}({value!r:.80}): {type(exc).__name__}: {exc}"
                raise ConversionFailed(text) from exc
            return new

        if self.container is None:
            return checked(old)
        if self.container is dict:
            old.convert(checked, check)
            return old
        new = self.new(touched)
        new.load(map(checked, old))
        return new


def _accept(value: Any) -> Any:
    return value


_ANY = Codec(frozenset(), _accept, _accept)
TIMERS = Field(dict, (_ANY, attrs.evolve(_ANY, decode=tuple)), None)
"""How `Machine.timers` is stored."""


class Machine:
    """Base of application state machines.

    `class Inventory(Machine, version=1)` declares fields and methods. A field is a `dict`, `set` or
    `list` of immutable values, which begins empty, or an immutable value with a default.

    Data belongs to the first class in the line, by its name. `data_name` goes on with that of a
    class that was renamed or deleted.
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

    now: datetime = EPOCH
    """Time of the log entry that runs the command."""
    timers: StateDict[int, Any]
    """Scheduled commands by number: uses the wall clock, due in ms, call."""
    timer_count: int

    def __init_subclass__(cls, *, version: int = 1, data_name: str = "") -> None:
        """Read the types of fields and methods; raise TypeError for what cannot work."""
        frame = sys._getframe(1)
        names = frame.f_locals
        annotations = inspect.get_annotations(cls)
        own = {*annotations, *vars(cls)}
        ours = {*dir(Machine), *inspect.get_annotations(Machine)}
        taken = [name for name in sorted(own & ours) if not name.startswith("__")]
        if taken:
            raise TypeError(f"{cls.__name__}: Machine uses the name {taken[0]!r} itself")
        for name, value in vars(cls).items():
            has_type = name in annotations or name.startswith("__")  # Python's own are fine
            if not has_type and isinstance(value, dict | list | set):
                raise TypeError(f"{cls.__name__}.{name}: expected a type, or ClassVar")
        _check_bases(cls)
        if version <= cls.version:
            raise TypeError(
                f"{cls.__name__}: goes on with the data of {cls.data_name}, whose version "
                f"{cls.version} has to stay as it is: expected version={cls.version + 1} or more"
            )
        cls.version = version
        cls.defined_at = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        cls.data_name = data_name or cls.data_name or cls.__name__
        cls.versions = {**cls.versions, version: cls}
        before = cls.fields
        cls.fields = {**before, **_fields_of(cls, names)}
        cls.converters = {}
        for name in before.keys() & inspect.get_annotations(cls).keys():
            if f"convert_{name}" not in vars(cls):  # an inherited one has run already
                raise TypeError(
                    f"{cls.__name__}.{name}: an earlier version declares it, too: expected a "
                    f"static method convert_{name} that takes an old value and returns a new one"
                )
            old, new = before[name], cls.fields[name]
            if old.container is not new.container or _key_types(old) != _key_types(new):
                raise TypeError(
                    f"{cls.__name__}.{name}: only its values are converted: expected the container "
                    "and the keys of the earlier version"
                )
            cls.converters[name] = getattr(cls, f"convert_{name}")
        cls.operations = _operations_of(cls, names)
        for name, operation in cls.operations.items():
            setattr(cls, name, operation)

    def __init__(self) -> None:
        state = vars(self)
        state["_touched"] = []
        """Containers with changes that are not committed."""
        state["_replaced"] = {}
        """Plain fields that were set, with their committed values."""
        state["_depth"] = 0
        state["_seed"], state["_random"] = (), (None, None)
        state["timers"] = TIMERS.new(self._touched)
        state["timer_count"] = 0
        for name, field in self.fields.items():
            state[name] = field.new(self._touched)

    def __setattr__(self, name: str, value: Any) -> None:
        field = self.fields.get(name)
        if field is None:
            raise AttributeError(f"{type(self).__name__} declares no field {name!r}")
        if field.container is not None:
            if value is vars(self)[name]:
                return  # after `+=` or `|=`, which have changed it in place
            raise AttributeError(
                f"{type(self).__name__}.{name} is a {field.container.__name__}: change its items"
            )
        field.codecs[0].encode(value)
        self._set(name, value)

    def _set(self, name: str, value: Any) -> None:
        state = vars(self)
        if name not in self._replaced:
            self._replaced[name] = state[name]
        state[name] = value
        if not self._depth:
            self.commit()

    @classmethod
    @hookimpl
    def dengine_sm_backends(cls) -> list[Backend]:
        """Return the backend that an entry point gets when it names this class."""
        from dengine_sm.application.host import Application

        def workload() -> Any:
            return resolve_name("dengine_sm.conformance.machine:machine_workload")(cls)

        summary = inspect.cleandoc(cls.__doc__ or "").partition("\n")[0]
        create = partial(Application, cls)
        return [Backend(cls.__qualname__, create, summary=summary, workload=workload)]

    # Undoing

    def run(
        self,
        function: Callable[..., Any],
        args: Any,
        kwargs: Any,
        *,
        read_only: bool,
        finish: Callable[[Any], Any] = _accept,
    ) -> Any:
        """Call a method; undo what it changed if it raises, and commit after the outermost one.

        `finish` converts the result of the outermost one, and may still fail it.
        """
        state = self.__dict__
        depth = state["_depth"]
        if not depth and state["_touched"]:
            self.commit()  # what a test has changed without a command
        saved = self._save() if depth or read_only else None
        state["_depth"] = depth + 1
        try:
            result = function(self, *args, **kwargs) if kwargs else function(self, *args)
            if read_only and self._save() != saved:
                raise TypeError("a query changed the state: expected a command for that")
            if not depth:
                result = finish(None if result is None else copied(result))
        except BaseException:
            self._restore(saved)
            raise
        finally:
            state["_depth"] = depth
        if not depth:
            self.commit()
        return result

    def _save(self) -> Any:
        touched = [(container, container.save()) for container in self._touched]
        values = {name: vars(self)[name] for name in self._replaced}
        return touched, dict(self._replaced), values

    def _restore(self, saved: Any) -> None:
        nothing: Any = ([], {}, {})
        touched, replaced, values = saved or nothing
        for container in self._touched:
            container.restore(None)
        for container, changes in touched:
            container.restore(changes)
        vars(self).update({**self._replaced, **values})
        self._touched[:] = [container for container, _ in touched]
        self._replaced.clear()
        self._replaced.update(replaced)

    def commit(self) -> None:
        """Make all changes final."""
        state = self.__dict__
        touched = state["_touched"]
        while touched:
            touched.pop().commit()
        state["_replaced"].clear()

    # What commands use

    def set_times(self, time_ms: int, elapsed_ms: int) -> None:
        """Set the times for the commands that follow."""
        vars(self).update(now=EPOCH + timedelta(milliseconds=time_ms), _elapsed_ms=elapsed_ms)

    def seed(self, seed: tuple[int, ...]) -> None:
        """Choose the random numbers of the next command."""
        self.__dict__["_seed"] = seed

    @property
    def random(self) -> Random:
        """Random numbers, seeded by the log entry."""
        seed, source = self._random
        if source is None or seed is not self._seed:
            source = Random(repr(self._seed))  # noqa: S311 - not for secrets
            vars(self)["_random"] = self._seed, source
        return source

    def call_later(
        self: M, delay: timedelta, call: Command[M, P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Timer:
        """Run a command once, after so much time of the log has passed."""
        due_ms = self._elapsed_ms + delay // timedelta(milliseconds=1)
        return self._schedule(0, due_ms, call, args, kwargs)

    def call_at(
        self: M, when: datetime, call: Command[M, P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Timer:
        """Run a command once, when the wall clock shows a time, or soon after."""
        return self._schedule(1, (when - EPOCH) // timedelta(milliseconds=1), call, args, kwargs)

    def _schedule(
        self, by_wall_clock: int, due_ms: int, call: Command[Any, Any, Any], args: Any, kwargs: Any
    ) -> Timer:
        require(Command, call)
        if call.name not in self.operations:
            raise TypeError(f"expected a command of {type(self).__name__}, observed {call!r}")
        data = self.operations[call.name].to_bytes(args, kwargs)
        self._set("timer_count", self.timer_count + 1)
        self.timers[self.timer_count] = by_wall_clock, due_ms, data
        return Timer(self.timer_count)

    def pinned(self) -> Self:
        """Return a machine that shows the committed state, and keeps showing it; see `unpin`."""
        view = object.__new__(type(self))
        vars(view).update(vars(self), _touched=[], _replaced={})
        for name, value in vars(self).items():
            if isinstance(value, _CONTAINERS):
                vars(view)[name] = value.pin()
        return view

    def unpin(self, view: Machine) -> None:
        """Stop keeping old values for a pinned machine."""
        for name, value in vars(self).items():
            if isinstance(value, _CONTAINERS):
                value.unpin(vars(view)[name])

    def upgraded(self, target: type[Machine]) -> Machine:
        """Return the machine as one of the next version; `settle` is for its dicts."""
        machine = object.__new__(target)
        state = vars(machine)
        state.update(vars(self))
        for name, field in target.fields.items():
            if name not in self.fields:
                state[name] = field.new(self._touched)
            elif convert := target.converters.get(name):
                state[name] = field.converted(state[name], convert, self._touched)
        return machine

    def settle(self) -> Iterator[None]:
        """Convert what dicts have of earlier versions, one value with each step."""
        for held in [*vars(self).values()]:
            if isinstance(held, StateDict):
                yield from held.settle()

    def cancel(self, timer: Timer) -> bool:
        """Forget a scheduled command; return False if it has run already."""
        return self.timers.pop(timer, None) is not None

    _elapsed_ms: ClassVar[int] = 0
    _touched: ClassVar[list[Any]]
    _replaced: ClassVar[dict[str, Any]]
    _depth: ClassVar[int]
    _seed: ClassVar[tuple[int, ...]]
    _random: ClassVar[tuple[tuple[int, ...] | None, Random | None]]
    """The seed that was used last, and its random numbers."""


@contextmanager
def _named(place: str) -> Iterator[None]:
    """Say where in a class an error is."""
    try:
        yield
    except (TypeError, NameError) as exc:
        raise TypeError(f"{place}: {exc}") from None


def _check_bases(cls: type[Machine]) -> None:
    """Refuse bases whose fields and methods would be missing."""
    if sum(issubclass(base, Machine) for base in cls.__bases__) > 1:
        raise TypeError(f"{cls.__name__}: expected one Machine among its bases")
    for base in cls.__mro__:
        for name, member in vars(base).items():
            if isinstance(member, Operation) and not issubclass(base, Machine):
                raise TypeError(f"{base.__name__}.{name}: expected a class that is a Machine")


def _operations_of(
    cls: type[Machine], names: Mapping[str, Any]
) -> dict[str, Operation[Any, Any, Any]]:
    """Return all commands and queries of a class.

    Inherited ones get its version, too: log and state stay the same when its base is deleted.
    """
    operations = {name: copy(one).belong_to(cls) for name, one in cls.operations.items()}
    for name, member in vars(cls).items():
        with _named(f"{cls.__name__}.{name}"):
            old = operations.get(name)
            if old is not None and type(member) is not type(old):
                raise TypeError(
                    f"expected @{type(old).__name__.lower()}, as in the earlier version"
                )
            if isinstance(member, Operation):
                new = copy(member)  # it may be another name for that of an earlier version
                new.name = name
                new.read_types(names)
                operations[name] = new.belong_to(cls)
            if type(old) is Command:
                with _named("timers and clients may still call it with the earlier arguments"):
                    operations[name].signature.bind(*old.arguments)
    return operations


def _key_types(field: Field) -> list[frozenset[type]]:
    return [codec.classes for codec in field.codecs[:-1]]


def _fields_of(cls: type, names: Mapping[str, Any]) -> dict[str, Field]:
    """Return the fields that a class declares itself."""
    fields = {}
    own = inspect.get_annotations(cls)
    with _named(cls.__name__):
        # Not those of the bases: `names` may have others for what they mean.
        body = {"__annotations__": own, "__module__": cls.__module__}
        hints = get_type_hints(type(cls.__name__, (), body), None, dict(names))
    for name in own:
        hint = hints[name]
        if get_origin(hint) is ClassVar:
            continue
        with _named(f"{cls.__name__}.{name}"):
            container = get_origin(hint) if get_origin(hint) in (dict, set, list) else None
            parts = get_args(hint) if container else (hint,)
            codecs = tuple(codec_of(part, names) for part in parts)
            default = vars(cls).get(name)
            if container and name in vars(cls):
                raise TypeError("expected no default: it begins empty")
            if not container:
                if name not in vars(cls) and type(None) not in codecs[0].classes:
                    raise TypeError("expected a default")
                codecs[0].encode(default)
            fields[name] = Field(container, codecs, default)
    return fields
