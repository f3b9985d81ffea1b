"""Tasks after commit, a transactional outbox: declaring them, and their rows.

A new task is a row of the table `NEW_TASKS`, under its number. After a failure it moves to the
table `FAILING_TASKS`, under the time of its next attempt. Its value is `[id, module, name,
arguments by name, failed attempts, error]`. A task that has failed for good, or is quarantined, has
the time `FAILED` or `PARKED`. These times never come, so earlier releases leave such tasks alone,
too.

Quarantined tasks share one back-off, so that many of them crash the process no more often than one.
The row `TASK_RETRY` has `[time of the next retry, number of retries]`. The number is reset when a
retry ends without a crash, or another task is quarantined.

Each form of a function that was scheduled has a signature: `[module, name, the other modules with a
task of this name, shapes by parameter]`. If the arguments carry fields that the scheduling code did
not have, the task's id ends with the first digits of the digest of these shapes. The task's row has
no room for the digest, because earlier releases rewrite that row with six items.
"""

from __future__ import annotations

import asyncio
import dis
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from datetime import timedelta
from decimal import localcontext
from functools import cached_property, partial, update_wrapper
from hashlib import sha256
from importlib import import_module
from importlib.util import resolve_name
from itertools import chain, islice
from typing import Any, ClassVar, Generic, ParamSpec, TypeVar, get_type_hints, overload

import attrs

from dengine_sm._base import tracing
from dengine_sm._base.codec import decode_pair, encode
from dengine_sm._base.defaults import keeps_defaults
from dengine_sm.application._code_warnings import RUNNING, Definition, WarningKind, first_line, warn
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import StateDict
from dengine_sm.application._containers.layout import (
    FAILING_TASKS,
    NEW_TASKS,
    TASK_COUNT,
    TASK_DEATHS,
    TASK_RETRY,
    TASK_RUNNER,
    TASK_SIGNATURES,
    TASK_TRACE,
    Column,
)
from dengine_sm.application._containers.table import Table
from dengine_sm.application._model.operations import named
from dengine_sm.application._model.task_options import RateLimit, check_limits
from dengine_sm.application._model.task_retry_delay import backoff_ms, checked_delays, quarantine_ms
from dengine_sm.application._model.task_search import TaskSearch
from dengine_sm.application._model.timers import code_of
from dengine_sm.application._types.passed_on import carries_fields, passed_on
from dengine_sm.application._types.record_origins import arguments_in
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.values import Merge, Structure, Type, call_codec, type_of
from dengine_sm.storage._overlay import Overlay

P = ParamSpec("P")
R = TypeVar("R")

TASK_REPORT = b"\xffT1"
"""The prefix of the request in which a node reports how its attempts at tasks have ended. The
prefix is followed by `[node, [[task key, error or null, verdict, pause], ...]]`.

The verdict is `FAILED` (for good), `PARKED` (quarantined), `DEFERRED` (not counted) or 0. The pause
before the next attempt is in ms; without one, the default back-off applies.

In a cluster, one node holds a lease to run tasks. Only a report about that lease names its node,
and has a second item: `[the new row TASK_DEATHS, whether the node gives up its lease, the end of
the lease that it replaces, the row TASK_DEATHS that it has seen, the keys of the tasks whose counts
it takes back]`. Reports of 0.9.0 lack the last two; see `crash_loop.py`.
"""
DEFERRED = 1
"""The verdict on an attempt that does not count as a failure, because it has raised `RetryAfter`,
or has met an unfinished deploy or a blocked event loop.
"""
FAILED, PARKED = 1 << 60, 1 << 61
"""Two times that never come. Stored as the time of a task's next attempt, `FAILED` marks it as
failed for good, and `PARKED` as quarantined. A digest of the task's code is added to `PARKED`, so
that a later edit of that code is noticed.
"""
LEASE_MS = 5000
EXAMPLES = 3
"""How many jobs of each state the status names."""
_TIMEOUT = timedelta(minutes=5)
_MOST_AT_START = 1000
"""The most tasks that a starting node reads to find trace contexts without a task. With more tasks
it skips the search, which would slow the start.
"""
_PAIRS = Column(Codec(list, tuple))


class PermanentError(Exception):
    """Raise it in a task to fail for good: no attempt follows, unless an operator asks for one."""


class Task(Generic[P, R]):
    """A function that `after_commit` can schedule; made by `task`. Calling it just runs it."""

    _known: ClassVar[dict[str, dict[str, Task[Any, Any]]]] = {}

    def __init__(
        self,
        function: Callable[P, R],
        timeout: timedelta,
        names: Mapping[str, Any],
        attempts: int | None = None,
        *,
        retry_delay: timedelta | None = None,
        max_retry_delay: timedelta | None = None,
        concurrency: int | None = None,
        rate_limit: RateLimit | None = None,
        shutdown_grace: timedelta | None = None,
    ):
        self.function, self.timeout, self._names = function, timeout, names
        self.attempts = attempts
        self.shutdown_grace = shutdown_grace
        self.concurrency, self.rate_limit = concurrency, rate_limit
        self._is_async = inspect.iscoroutinefunction(function)
        self.name: str = function.__name__
        self._delays = checked_delays(self.name, retry_delay, max_retry_delay)
        update_wrapper(self, function, updated=())
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters.values()
        self._positional = sum(one.kind is one.POSITIONAL_OR_KEYWORD for one in parameters)
        for one in parameters:
            if one.kind not in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY):
                raise TypeError(f"{self.name}: expected parameters with names, without *, ** or /")
            if one.annotation is one.empty:
                raise TypeError(f"{self.name}: expected an annotation of {one.name}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self.name}: expected return, not yield")
        if timeout <= timedelta():
            raise ValueError(f"{self.name}: expected a positive timeout, observed {timeout}")
        if attempts is not None and (type(attempts) is not int or attempts < 1):
            raise ValueError(f"{self.name}: expected 1 or more attempts, observed {attempts!r}")
        check_limits(self.name, concurrency, rate_limit, shutdown_grace)
        namesakes = self._known.setdefault(self.name, {})
        if (earlier := namesakes.get(function.__module__)) and earlier.function is not function:
            # At the top of a module, a reload or a notebook's cell is replacing its task.
            names_of_both = {getattr(one, "__qualname__", "") for one in (earlier, self)}
            if len(names_of_both) == 1 and "<locals>" in names_of_both.pop():
                self._warn_of_namesake()
        namesakes[function.__module__] = self

    def _warn_of_namesake(self) -> None:
        code, line = Definition(False, None), first_line(self.function)
        warn(WarningKind.TASKS_OF_ONE_NAME, self.name, code=code, line=line)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function."""
        return self.function(*args, **kwargs)

    @cached_property
    def _types(self) -> dict[str, Type]:
        # The annotations are resolved on first use, because their types may be defined after the
        # task.
        with named(self.name):
            hints = get_type_hints(self.function, None, dict(self._names))
            return {name: type_of(hints[name], self._names) for name in self._signature.parameters}

    @cached_property
    def _shapes(self) -> tuple[bytes, dict[str, Any]]:
        return self._signed([one.shape() for one in self._types.values()])

    def _signed(self, in_order: list[Any]) -> tuple[bytes, dict[str, Any]]:
        shapes = dict(zip(self._types, in_order, strict=True))
        return _digest_of(shapes), shapes

    @cached_property
    def _code(self) -> int:
        has_code = hasattr(inspect.unwrap(self.function), "__code__")
        return int.from_bytes(code_of(self)[:4], "big") if has_code else 0

    def _store_signature(self, stored: StateDict[str, list[Any]], given: list[Any] | None) -> None:
        digest, shapes = self._signed(given) if given else self._shapes
        module = self.function.__module__
        others = sorted(self._known[self.name].keys() - {module})
        if (key := f"{module} {self.name} {others} {digest.hex()}") not in stored:
            stored[key] = [module, self.name, others, shapes]

    def _decode(
        self, name: str, data: Any, id: str, earlier: Sequence[dict[str, Any]]
    ) -> tuple[Any, Any]:
        """Decode a stored argument; return it, and its shape unless that is the parameter's own.

        If the parameter's type has since become a union, the shape that the argument was stored
        with tells which member it is.
        """
        type_ = self._types[name]
        try:
            return call_codec(type_).decode(data), None
        except TypeError:
            for shape in reversed(self._possible_shapes(name, id, earlier)):
                merged = type_.merged(shape, name, merge := Merge())
                with suppress(TypeError):
                    if not merge.problems:
                        return type_.codec(merged).decode(data), shape
            raise

    @cached_property
    def _plain_codecs(self) -> dict[str, Codec] | None:
        """The codec of each parameter; None if an argument can have a record."""
        parts = (part for one in self._types.values() for part in one.reachable())
        if any(isinstance(part, Structure) for part in parts):
            return None
        return {name: call_codec(one) for name, one in self._types.items()}

    def _decode_plain(self, arguments: dict[str, Any]) -> dict[str, Any] | None:
        """Decode arguments without records that fit the parameters; else return None.

        These need neither the stored signatures, nor the tracking of other code's fields.
        """
        codecs = self._plain_codecs
        if codecs is None or arguments.keys() != codecs.keys():
            return None
        try:
            return {name: codecs[name].decode(data) for name, data in arguments.items()}
        except TypeError:
            return None

    def _as_stored(
        self, name: str, stored: Sequence[Any], earlier: Sequence[dict[str, Any]]
    ) -> tuple[Any, Any]:
        """Return an encoded argument of a stored task, or else its default, and its shape."""
        type_, arguments = self._types[name], stored[3]
        if name not in arguments:
            return call_codec(type_).encode(self._signature.parameters[name].default), type_.shape()
        _, shape = arguments_in(
            lambda _: self._decode(name, arguments[name], stored[0], earlier), []
        )
        return arguments[name], type_.shape() if shape is None else shape

    def _possible_shapes(self, name: str, id: str, earlier: Sequence[dict[str, Any]]) -> list[Any]:
        """Return the shapes that an argument may have been stored with, the oldest first."""
        if own := [one[name] for one in earlier if id.endswith(_mark_of(one)) and name in one]:
            return own
        shapes, merge = [one[name] for one in earlier if name in one], Merge(is_pending=True)
        for shape in shapes:
            self._types[name].merged(shape, name, merge)
        # Release 0.5.0 puts no digest into the id. Its task may come from newer code, and then
        # needs the fields that it carries.
        return [one for one in shapes if not (merge.unknown and carries_fields(one))]

    def _bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return all arguments by name and in order, defaults included."""
        if not kwargs and len(args) == self._positional == len(self._types):
            return dict(zip(self._types, args, strict=True))
        call = self._signature.bind(*args, **kwargs)
        call.apply_defaults()
        return call.arguments

    def _encode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[dict[str, Any], list[Any] | None]:
        """Return the encoded arguments by name, and descriptions of their types or None.

        The types are described only if an argument is a stored record with fields that newer code
        has added. These fields are passed on to the task.
        """
        types = self._types
        with named(self.name):
            given = self._bind(args, kwargs)
            data = [call_codec(types[name]).encode(one) for name, one in given.items()]
        data, shapes = passed_on([*types.values()], [*given.values()], data)
        return dict(zip(types, data, strict=True)), shapes


def _digest_of(shapes: dict[str, Any]) -> bytes:
    return sha256(encode(shapes)).digest()[:8]


def _mark_of(shapes: dict[str, Any]) -> str:
    """Return a short digest of a task's argument types, to be used as the end of its id.

    It is used if the arguments have record fields that the scheduling code does not declare. The id
    then tells with which types they were stored.
    """
    return _digest_of(shapes)[:4].hex()


class MissingTaskError(TypeError):
    """This program lacks the function of a stored task, or has it with other parameters."""


def defined_tasks() -> int:
    """Return a number that changes when a task is defined."""
    return sum(map(len, [*Task._known.values()]))


def code_in(stored: Sequence[Any]) -> int:
    """Return a digest of the code of a stored task's function; 0 if it is not imported."""
    found = Task._known.get(stored[2], {}).get(stored[1])
    return found._code if found else 0


def is_edited(stored: Sequence[Any], code: int) -> bool:
    """Tell whether a stored task's function was edited since `code_in` returned `code`.

    The result is False if either digest is unknown.
    """
    return bool(code) and code_in(stored) not in (0, code)


def state_of(key: Any) -> str:
    """Return the state of the task with a key."""
    if type(key) is int:
        return "pending"
    return "failing" if key[0] < FAILED else "failed" if key[0] < PARKED else "parked"


def stored_call(
    stored: Sequence[Any], signatures: Sequence[list[Any]], machine: Any = None
) -> tuple[Task[Any, Any], Any]:
    """Return this program's function for a stored task, and the task's arguments by name.

    Given the class of the machine, this imports the task's module if no command has yet.

    Raises:
        MissingTaskError: this program cannot run the task, but other code may be able to.
    """
    id, _, name, arguments = stored[:4]
    found, earlier = function_of(stored, signatures, machine)
    # The types are read outside the `try`, so a wrong annotation is a failure, not a missing task.
    types = found._types
    try:
        if arguments.keys() != types.keys():
            found._signature.bind(**arguments)
        return found, {k: found._decode(k, data, id, earlier)[0] for k, data in arguments.items()}
    except TypeError as exc:
        raise MissingTaskError(f"{name}: {exc}") from None


def function_of(
    stored: Sequence[Any], signatures: Sequence[list[Any]], machine: Any = None
) -> tuple[Task[Any, Any], list[dict[str, Any]]]:
    """Return the function as `stored_call` does, and the shapes that it was ever scheduled with."""
    module, name = stored[1:3]
    own = [one[2:] for one in signatures if one[:2] == [module, name]]
    if machine is not None and module not in Task._known.get(name, ()):
        _import_if_present(module)
        for other in () if module in Task._known.get(name, ()) else _imported_for(name, machine):
            _import_if_present(other)
    known = Task._known.get(name, {})
    if (found := known.get(module)) is None:
        # A function of the same name that already existed beside the stored task is another task,
        # and not this task after a move.
        moved = known.keys() - {other for others, _ in own for other in others}
        if len(moved) != 1:
            text = f"this program has no task {name}; it was in the module {module}"
            raise MissingTaskError(text)
        found = known[moved.pop()]
    return found, [shapes for _, shapes in own]


def _import_if_present(module: str) -> None:
    try:
        if module not in ("__main__", "__mp_main__"):
            import_module(module)
    except ModuleNotFoundError as exc:
        if not f"{module}.".startswith(f"{exc.name}."):
            raise  # The module exists, but one of its own imports is missing.


def _imported_for(name: str, machine: Any) -> Iterator[str]:
    """Yield the modules that a machine's methods import in their bodies, if they use `name`."""
    for member in (one for base in machine.__mro__ for one in vars(base).values()):
        function = inspect.unwrap(getattr(member, "function", member))
        if inspect.isfunction(function) and name in function.__code__.co_names:
            steps = [*dis.get_instructions(function)]
            for level, names, step in zip(steps, steps[1:], steps[2:], strict=False):
                if step.opname == "IMPORT_NAME":
                    relative = "." * (level.argval or 0) + step.argval
                    module = resolve_name(relative, function.__globals__.get("__package__"))
                    yield from (module, *(f"{module}.{one}" for one in names.argval or ()))


@overload
def task(function: Callable[P, R], /) -> Task[P, R]: ...
@overload
def task(
    *,
    timeout: timedelta = ...,
    attempts: int | None = None,
    retry_delay: timedelta | None = None,
    max_retry_delay: timedelta | None = None,
    concurrency: int | None = None,
    rate_limit: RateLimit | None = None,
    shutdown_grace: timedelta | None = None,
) -> Callable[[Callable[P, R]], Task[P, R]]: ...
def task(
    function: Any = None,
    /,
    *,
    timeout: timedelta = _TIMEOUT,
    attempts: int | None = None,
    retry_delay: timedelta | None = None,
    max_retry_delay: timedelta | None = None,
    concurrency: int | None = None,
    rate_limit: RateLimit | None = None,
    shutdown_grace: timedelta | None = None,
) -> Any:
    """Mark a function, `def` or `async def`, for `after_commit`; its parameters need types.

    A wrong option raises at import. The options in effect are those of the code on the node that
    runs the tasks. After an edit of them, a waiting task keeps the time of its next attempt, and
    the new values apply from that attempt on. An attempt that raises `DeployPending` is repeated,
    and does not count as failed.

    Functions without a `concurrency` share 16 slots, of which retries take at most half. A free
    slot goes to the function with the fewest running tasks.

    Each attempt begins with no context variables but its trace and the service's `decimal` context.
    Django's database connections are renewed around each attempt, as around a request. Async tasks
    share the connections of Django's async ORM. One that has expired stays open while it has a
    cursor or a transaction, and also while other async tasks run, unless a statement has failed.

    Under `connect`, async tasks share an event loop of their own, so one that blocks delays only
    other async tasks. Their timeouts count from when they begin. Under `serve(share_loop=True)`,
    `Node` and `dengine-sm run`, they run on the program's event loop, and must not block.

    In a cluster, one node runs all tasks. Another takes over about 5 s after it dies, or to run a
    task that only newer code has. After an outage of the log, the node has 10 s to reconnect first.

    An attempt's outcome commits after the commands that it has sent through the service's
    connection, so it waits in a busy node. No task begins while 256 outcomes wait, or 4,096 under
    a `rate_limit`, because a crash would repeat them. A task that has a free slot when a stop comes
    still begins.

    If the process dies during a task, that is no failed attempt, but the node counts the crash:

    - After the first, it logs the names of the interrupted tasks, and runs them again.
    - After the second, it runs those tasks one at a time while all others wait, to find the cause.
      If they are more than 16, that crash does not count, and they first run again 16 at a time.
    - After the third, it quarantines the task that was running.

    The node retries a quarantined task after 30 s. Each further crash makes the pause four times as
    long, up to a day. All quarantined tasks share this back-off, so many of them crash the service
    no more often than one does. The task also runs again when a node starts with its function
    edited and imported.

    The workers of a data directory share the count of crashes. A cluster keeps it in the log; to
    save a commit, it does not record a task's first start, so the first crash may go uncounted. A
    process that exits normally, or closes its connection, has not crashed. One that a signal ends
    has, but that only delays the task. A node that loses the task lease counts as crashed until it
    reports again, which it does when the attempts have ended, or 10 s after its return. Soon after
    a takeover, a crash also counts for the tasks that a `rate_limit` would start within a second.

    To find a function that has moved, the node imports the module that it was in, and the modules
    that commands import in their bodies.

    A burst of commands does not move the tasks to another node, but a single command that runs for
    over 2 s can. The node logs at most 10 crashes of one kind a minute, of tasks as of timers.

    If a task does not await a call of the connection, the node logs the error `has dropped a call`.
    If the forgotten call is a command, a strict machine fails the task without a retry, because a
    retry could charge again. For your own functions, rely on pyright or mypy.

    Args:
        function: stored tasks find it by its name, also after it has moved to another module.
        timeout: after which an attempt counts as failed.
        attempts: after so many failures, the task has failed for good; no limit unless given.
        retry_delay: the pause after the first failure, which doubles with each further one; 1 s
            unless given.
        max_retry_delay: the longest pause; unless given, 5 minutes or a longer `retry_delay`.
        concurrency: gives the function so many slots of its own, in the whole cluster. It is no
            lock: an attempt may run on after its `timeout` or its `shutdown_grace`, and while its
            node is cut off, paused, or runs one command for over 2 s.
        rate_limit: spaces the starts of attempts, over all functions that have the same object.
        shutdown_grace: how long a stopping node waits for a running attempt; 2 s unless given. Like
            `timeout`, it is real time in a sandbox too. When `auto_restore` hands the service to
            a new instance, the wait ends in time for that handover.
            A deploy waits as long for running attempts, and no task begins meanwhile.
    """
    make = partial(
        Task,
        timeout=timeout,
        attempts=attempts,
        names=sys._getframe(1).f_locals,
        retry_delay=retry_delay,
        max_retry_delay=max_retry_delay,
        concurrency=concurrency,
        rate_limit=rate_limit,
        shutdown_grace=shutdown_grace,
    )
    return make if function is None else make(function)


def after_commit(call: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> str:
    """Run a task at least once, if and when the present command commits; return its id.

    Raises:
        TypeError: no command is running, or the arguments do not fit the task.
    """
    if not isinstance(call, Task):
        raise TypeError(f"expected a function marked with @task, observed {call!r:.80}")
    if (last := Task._known[call.name][call.function.__module__]) is not call:
        names = [one.function.__qualname__ for one in (call, last)]
        if names[0] != names[1]:
            raise TypeError(f"{' and '.join(names)}: expected another name for one of these tasks")
        last._warn_of_namesake()
    scope = RUNNING.get(None)
    if scope is None:
        raise TypeError("after_commit was called outside of a command")
    rows = scope.rows
    number = layout.read(rows, TASK_COUNT, 0) + 1
    id = _uuid_of(sha256(repr((scope.seed, number)).encode()).hexdigest())
    arguments, shapes = call._encode(args, kwargs)
    if shapes:
        id = id[:-8] + _mark_of(call._signed(shapes)[1])
    stored = [id, call.function.__module__, call.name, arguments, 0, ""]
    call._store_signature(StateDict(rows, TASK_SIGNATURES), shapes)
    rows.update({TASK_COUNT: encode(number)})
    new: Table[int, Any] = Table(rows, NEW_TASKS)  # calling `Table[int, Any]` would be slower
    new[number] = stored
    if scope.task_search is not None:
        scope.task_search.keys[id] = number
    if trace := tracing.current(only_sampled=True):
        # The trace context has a row of its own, because 0.3.0 expects six items in the task's row.
        rows.update({TASK_TRACE + id.encode(): encode(trace)})
    return id


def _uuid_of(digits: str) -> str:
    """Format hex digits as a UUID of version 4, in a fraction of the time that `UUID` takes."""
    variant = "89ab"[int(digits[16], 16) & 3]
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:32]}"


@keeps_defaults
@attrs.frozen
class PendingTask:
    """A task that has not succeeded yet."""

    id: str
    """A UUID, the same in every attempt.

    It is not safe as an idempotency key: a command that runs again after a restore schedules a task
    with another id. Use business data, such as the customer and the billing month.
    """
    name: str
    failures: int
    """How many attempts have failed."""
    error: str
    """The error of the last failed attempt."""
    state: str = "pending"
    """`pending`, `failing` between attempts, `failed` for good, or `parked`."""

    @classmethod
    def _of(cls, key: Any, stored: Sequence[Any]) -> PendingTask:
        return cls(stored[0], stored[2], stored[4], stored[5], state_of(key))


CURRENT: ContextVar[PendingTask] = ContextVar("task")


def current_task() -> PendingTask:
    """Return the task that is running; raise LookupError outside of one."""
    if (found := CURRENT.get(None)) is None:
        raise LookupError("current_task was called outside of a task")
    return found


def pending_tasks(machine: Any) -> Iterator[PendingTask]:
    """Yield the tasks of a machine, the failing ones first; in a command, a query or a test.

    It scans the stored tasks.
    """
    return (PendingTask._of(key, stored) for key, stored in Tasks(machine.__scope__.rows).items())


def cancel_task(machine: Any, id: str) -> bool:
    """Delete a task in a command; return False if it is not pending.

    The task does not begin once the node that runs tasks has applied the command, but it may be
    running already. All cancellations of one command share one scan of the stored tasks.
    """
    scope = machine.__scope__
    tasks = Tasks(scope.rows)
    search = scope.task_search or TaskSearch(tasks.failing, tasks.new)
    if scope.rows.has_savepoint:
        scope.task_search = search
    # The command may have deleted the task since the scan, or rolled it back.
    if (key := search.key_of(id)) is None or tasks.table_of(key).get(key, [None])[0] != id:
        return False
    tasks.delete(key)
    return True


def run_tasks(machine: Any) -> None:
    """Run and delete the tasks of a machine without a node, in a test; an error propagates.

    So does `RetryAfter`. Limits, retries and `on_failure` need a node, as in a `sandbox`.
    """
    tasks = Tasks(machine.__scope__.rows)

    def run(key: Any, stored: list[Any]) -> None:
        call, arguments = stored_call(stored, tasks.signatures())
        CURRENT.set(PendingTask._of(key, stored))
        with localcontext():
            if inspect.iscoroutine(result := call(**arguments)):
                asyncio.run(result)

    for key, stored in [*tasks.items()]:
        if key in tasks.table_of(key):  # an earlier task may have cancelled it
            copy_context().run(run, key, stored)
        if key in tasks.table_of(key):
            tasks.delete(key)


def _is_longer(one: Any, other: Any) -> bool:
    """Tell roughly whether the selection `one` has more rows than `other`.

    The cost depends on the shorter selection alone.
    """
    offset = 0
    while one.page(1, offset=offset).items:
        if not other.page(1, offset=offset).items:
            return True
        offset = 4 * offset + 64
    return False


def task_key(decoded: Any) -> Any:
    """Return the key of a task, given that key as it is decoded from a report or a note."""
    return decoded if type(decoded) is int else tuple(decoded)


def death_counts(noted: Iterable[Sequence[Any]]) -> Counter[Any]:
    """Return the counts in a row `TASK_DEATHS`, by task key."""
    return Counter({task_key(key): count for key, count, _ in noted})


class Tasks:
    """Reads and changes the stored tasks, in the tables of new tasks and of failing tasks."""

    def __init__(self, rows: Overlay) -> None:
        self._rows = rows
        self.new = Table[int, list[Any]](rows, NEW_TASKS)
        self.failing = Table[tuple[int, int], list[Any]](rows, FAILING_TASKS, keys=_PAIRS)

    def items(self) -> Iterator[tuple[Any, list[Any]]]:
        """Yield the key and the row of each task, the failing tasks first."""
        return chain(self.failing.items(), self.new.items())

    def last_number(self) -> int:
        """Return how many tasks were ever stored."""
        number: int = layout.read(self._rows, TASK_COUNT, 0)
        return number

    def changed_by(self, changes: Mapping[bytes, bytes | None]) -> Iterator[tuple[Any, Any, int]]:
        """Yield the key and row of each task that unwritten changes add or delete, with 1 or -1."""
        return chain(self.new._changed_by(changes), self.failing._changed_by(changes))

    def keys_of(self, ids: Iterable[str]) -> dict[str, Any]:
        """Return the key under which each task is stored, by the task's id."""
        wanted = {*ids}
        found = ((stored[0], key) for key, stored in self.items() if stored[0] in wanted)
        return dict(islice(found, len(wanted)))

    def page(self, limit: int, after: str) -> tuple[list[tuple[Any, Any]], str | None]:
        """Return a page of tasks with their keys, and the cursor of the next page.

        It raises `Rejected` if `after` is no valid cursor.
        """
        part, _, start = after.partition(".")
        rows, cursor = list[tuple[Any, Any]](), None
        if part != "new":
            failing = self.failing.range().page(limit, start)
            rows, cursor, start = failing.items, failing.cursor and f"failing.{failing.cursor}", ""
        if cursor is None:
            new = self.new.range().page(limit, start)
            rows, cursor = rows + new.items, new.cursor and f"new.{new.cursor}"
        return rows, cursor

    def retry(self, key: tuple[int, int], now_ms: int) -> None:
        """Make a failing, failed or parked task due now."""
        self.failing[min(now_ms, key[0]), key[1]] = self.failing.pop(key)

    def review(self, now_ms: int) -> list[list[Any]]:
        """Retry the quarantined tasks whose function was edited; return those still quarantined."""
        for key, stored in [*self.failing.range((PARKED,))]:
            if is_edited(stored, key[0] - PARKED):
                self.retry(key, now_ms)
        return [*self.failing.range((PARKED,)).values()]

    def due_in_quarantine(self, now_ms: int) -> list[tuple[Any, list[Any]]]:
        """Return the quarantined task whose turn it is, if the back-off has ended."""
        due_ms, retries = layout.read(self._rows, TASK_RETRY, [FAILED, 0])
        if now_ms < due_ms or not (count := (rows := self.failing.range((PARKED,))).count()):
            return []
        return [*rows.page(1, offset=retries % count).items]

    def _back_off(self, now_ms: int, *, is_longer: bool) -> None:
        retries = layout.read(self._rows, TASK_RETRY, [0, 0])[1] + 1 if is_longer else 0
        self._rows.update({TASK_RETRY: encode([now_ms + quarantine_ms(retries), retries])})

    def signatures(self) -> list[list[Any]]:
        """Return the stored signatures of all functions ever scheduled, the oldest first."""
        return [*StateDict[str, list[Any]](self._rows, TASK_SIGNATURES).values()]

    def table_of(self, key: Any) -> Table[Any, list[Any]]:
        """Return the table for a task's key: the table of new tasks, or of failing tasks."""
        return self.new if type(key) is int else self.failing

    def delete(self, key: Any) -> None:
        """Delete a task."""
        self._delete_trace(self.table_of(key).pop(key)[0])

    def trace_of(self, id: str) -> tracing.Carrier:
        """Return the trace context of the command that has stored a task."""
        return tracing.carrier_in(layout.read(self._rows, TASK_TRACE + id.encode()))

    def _delete_trace(self, id: str) -> None:
        if self._rows.get(key := TASK_TRACE + id.encode()) is not None:
            self._rows.update({key: None})

    def delete_stray_traces(self) -> None:
        """Delete the stored trace contexts of tasks that no longer exist.

        A node of release 0.3.0 leaves them behind when it finishes a task.
        """
        # With more tasks, the cleanup is left to a later start.
        if len(self.new) + len(self.failing) <= _MOST_AT_START:
            rows = islice(self._rows.scan(TASK_TRACE, TASK_TRACE + b"\xff"), 10 * _MOST_AT_START)
            ids = [key.removeprefix(TASK_TRACE).decode() for key, _ in rows]
            for id in sorted(ids - self.keys_of(ids).keys()):
                self._delete_trace(id)

    def runner(self) -> tuple[str, int]:
        """Return the node that has the lease to run tasks, and the elapsed time when it ends."""
        node, until_ms = layout.read(self._rows, TASK_RUNNER, ["", 0])
        return node, until_ms

    def deaths(self) -> list[list[Any]]:
        """Return how often a cluster's processes have died during each task; see `TaskNote`."""
        noted: list[list[Any]] = layout.read(self._rows, TASK_DEATHS, [])
        return noted

    def report(self, request: bytes, now_ms: int) -> dict[Any, list[Any]]:
        """Apply a task runner's report; return the tasks that it marks as failed, by key.

        It deletes the tasks that have succeeded, and postpones the others. In a cluster, it also
        takes or renews the node's lease to run tasks.
        """
        (node, outcomes), of_runner = decode_pair(request[len(TASK_REPORT) :])
        if of_runner:
            self._report_lease(node, now_ms, *of_runner)
        # Most tasks succeed at their first attempt, and are neighbours in their table.
        succeeded = [key for key, error, *_ in outcomes if type(key) is int and error is None]
        for id, *_ in self.new._pop_all(succeeded):
            self._delete_trace(id)
        failed = {}
        for key, error, *rest in outcomes:
            if type(key) is int and error is None:
                continue
            verdict, pause_ms = [*rest, 0, 0][:2]
            number, key = (key, key) if type(key) is int else (key[1], tuple(key))
            was_parked, is_parked = state_of(key) == "parked", verdict >= PARKED
            if was_parked or is_parked:
                self._back_off(now_ms, is_longer=was_parked and is_parked)
            if was_parked and is_parked:  # a retry begins, and the task stays where it is
                continue
            stored = self.table_of(key).pop(key, None)
            if stored is not None and error is None:
                self._delete_trace(stored[0])
            elif stored is not None:
                due_ms = now_ms + (pause_ms or backoff_ms(stored[4]))
                stored = [*stored[:4], stored[4] + (verdict != DEFERRED), error]
                self.failing[key := (max(due_ms, verdict), number)] = stored
                if verdict == FAILED:
                    failed[key] = stored
        return failed

    def _report_lease(
        self,
        node: str,
        now_ms: int,
        deaths: list[list[Any]],
        gives_up: bool,
        replaces_ms: int,
        seen: Sequence[list[Any]] = (),
        survived: Sequence[Any] = (),
    ) -> None:
        (holder, until_ms), stored = self.runner(), self.deaths()
        # A report may replace only the expired lease that its node has seen. A report that an
        # outage has delayed must not replace a later lease.
        if holder == node or replaces_ms == until_ms <= now_ms:
            self._rows.update({TASK_RUNNER: encode([node, now_ms + LEASE_MS * (not gives_up)])})
            # A former holder may have taken counts back since this report was made.
            less = death_counts(seen) - death_counts(stored)
        else:
            deaths, less = stored, Counter(map(task_key, survived))
        deaths = [
            [k, n - less[task_key(k)], code] for k, n, code in deaths if n > less[task_key(k)]
        ]
        if deaths != stored:
            self._rows.update({TASK_DEATHS: encode(deaths) if deaths else None})

    def describe(self) -> dict[str, Any]:
        """Return counts, and an error, for the status; nothing if there is no task.

        `pending` is the total over all states, and `failing` that over all states but `pending`.
        `states` has the count of each state, and `examples` up to three of its tasks.
        """
        failing, first = len(self.failing), self.failing.range().first()
        parked = self.failing.range((PARKED,))
        ranges = {
            "failing": self.failing.range(None, (FAILED,)),
            "failed": self.failing.range((FAILED,), (PARKED,)),
            "parked": parked,
        }
        # Counting a range reads a page for every few dozen tasks, so the largest range's count is
        # derived from the total.
        largest = "failing" if _is_longer(ranges["failing"], ranges["failed"]) else "failed"
        counts = {name: 0 if name == largest else one.count() for name, one in ranges.items()}
        states = {"pending": len(self.new)} | counts | {largest: failing - sum(counts.values())}
        if not any(states.values()):
            return {}
        # Every user may read the status, so it has only the class of an error.
        examples = [
            {"id": stored[0], "name": stored[2], "state": state, "failures": stored[4]}
            | {"error": stored[5].partition(":")[0]}
            for state, rows in ranges.items()
            for stored in islice(rows.values(), EXAMPLES)
        ]
        details = {
            "failed": states["failed"],
            "error": first and f"{first[1][2]}: {first[1][5].partition(':')[0]}",
            "parked": ", ".join(sorted({stored[2] for stored in parked.values()})),
        }
        # These two keys are totals: a task that has failed for good counts in both.
        totals = {"pending": len(self.new) + failing, "failing": failing}
        found = {name: one for name, one in details.items() if one}
        return totals | found | {"states": states, "examples": examples}
