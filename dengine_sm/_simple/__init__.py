"""`SimpleStateMachine`: the whole contract, made of four plain methods.

Two rules replace all locks and all recovery code. One thread runs the author's code, one call at a
time, so every call sees whole chunks. And every start begins with the empty state, which the node
fills from a snapshot and the log, so no file that a crash has left is ever read.
"""

from __future__ import annotations

import inspect
from abc import ABCMeta
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

from dengine_sm._base.threads import in_thread
from dengine_sm._loader.traits import CUSTOM
from dengine_sm._simple.names import class_attributes, share_names
from dengine_sm._simple.runner import RUNNERS, Runner, violation
from dengine_sm._simple.thread import Reply
from dengine_sm.contract import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    SnapshotMetadata,
    Survives,
)
from dengine_sm.errors import QueryError
from dengine_sm.snapshots import checksum_of

_METHODS = {"apply": "command", "query": "query", "save": "path", "load": "path"}


class _InitAtStart(ABCMeta):
    """Leaves `__init__` to `start`, so that it may open files and thread-bound connections."""

    def __call__(cls, directory: Path | None = None, *args: Any, **kwargs: Any) -> Any:
        if directory is None:
            raise TypeError(
                f"{cls.__name__}() needs a directory, and has no state until it is started: "
                f"use dengine_sm.connect({cls.__name__}, directory), also in a test"
            )
        return _construct(cast("type[SimpleStateMachine]", cls), Path(directory), args, kwargs)


class SimpleStateMachine(BaseStateMachine, metaclass=_InitAtStart):
    """A state machine in four plain methods: `apply`, `query`, `save` and `load`.

    `__init__` creates the empty state. It runs at each start, not when the class is called, and
    takes either no arguments, or the directory and any options. All these methods run in one
    thread, one call at a time, so they need no lock. So do `get`, `get_many`, `len` and
    `scan_prefix`, if a subclass has them.

    The state may be in memory, or in files in `self.directory`. That directory is empty at each
    start: the node loads the newest snapshot, and replays the log after it. So the files need no
    syncs and no crash recovery. They have no checksums, though: damage to them while the node runs
    can reach an answer or the next snapshot.

    Keep no state elsewhere: the node tests snapshots by loading them into a second instance. It
    notices that two instances share their state only if the subclass has a true `len`.

    Attributes that are `sqlite3` connections are committed after `__init__`, `load` and each
    command, and rolled back after `Rejected` and `query`. A connection whose file is outside
    `self.directory` is refused, unless its authorizer hides the path.

    A subclass may use `start`, `flush` and the names of the contract's other methods for its own
    purposes, and `vars(self)` has only its attributes. The node calls its version of a contract's
    method only if that calls `super()`, or is marked with `@typing.override`.

    `snapshot_format` is the machine's version, and `"ClassName/1"` by default. The machine refuses
    to start on the commands of another version, unless `readable_formats` lists it.
    """

    __traits__ = CUSTOM
    has_key_value_commands: bool | None = False
    loaded_format: str = ""
    """In `load`, the `snapshot_format` of the code that saved the file."""

    def apply(self, command: bytes) -> bytes | None:
        """Execute a command, using only it, `self.entry` and the state; return the answer.

        Raises:
            Rejected: refuses the command; raise it before changing the state. Any other exception
                stops the node.
        """
        raise NotImplementedError

    def query(self, query: bytes) -> bytes:
        """Answer a query, and change nothing. An exception reaches the caller as `QueryError`."""
        raise NotImplementedError

    def save(self, path: Path) -> None:
        """Write the whole state into the new file `path`. Commands and queries wait meanwhile."""
        raise NotImplementedError

    def load(self, path: Path) -> None:
        """Fill the empty state from a verified copy of a saved file, which it may keep or move.

        It changes `self`, and returns None. The copy takes the disk space of one more snapshot.
        """
        raise NotImplementedError

    def close(self) -> None:
        """Release what the state holds; by default, attributes that are `sqlite3` connections."""
        RUNNERS[id(self)].close()

    @property
    def entry(self) -> Entry:
        """In `apply`, the log entry of the command, with its index, time and format."""
        return RUNNERS[id(self)].present_entry()

    # The rest is the contract.

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if not cls.snapshot_format and cls.apply is not SimpleStateMachine.apply:
            cls.snapshot_format = f"{cls.__name__}/1"

    def __init__(self, directory: Path | None = None) -> None:
        pass  # `self.directory` is set already, so a subclass need not call this

    def start(self) -> None:
        """Create the empty state."""
        runner = RUNNERS[id(self)]
        if runner.thread.failure is not None:
            self.stop()
        if not runner.thread.is_started:
            runner.last, self._newest_snapshot = LogId.ZERO, None
            runner.constructed = set(vars(self))
            runner.thread.start()
            try:
                runner.thread.call(partial(runner.create_state, class_attributes(type(self))))
            except BaseException:
                with suppress(Exception):  # `close` may miss what `__init__` did not reach
                    self.stop()
                raise

    def stop(self) -> None:
        """Discard the state."""
        runner = RUNNERS[id(self)]
        runner.thread.stop(runner.discard_state)

    def is_running(self) -> bool:
        """Tell whether the machine is started, and has not failed."""
        thread = RUNNERS[id(self)].thread
        return thread.is_started and thread.failure is None

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied, without waiting for the thread."""
        return _running(self).last

    def flush(self) -> None:
        """Do nothing: the log and the snapshots are durable."""
        _running(self)

    async def apply_chunk(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Call `apply` for each entry that has a command."""
        runner = RUNNERS[id(self)]
        return await runner.thread.run(partial(runner.apply_all, chunk))

    def handle_query(self, query: bytes) -> bytes:
        """Call `query` between two chunks."""
        runner = RUNNERS[id(self)]
        return runner.thread.call(partial(runner.answer, query))

    def get(self, key: bytes) -> bytes | None:
        """Raise `QueryError`; a subclass that has keys may return their values."""
        _running(self)
        raise QueryError(f"{type(self).__name__} has no method get: expected a query")

    def len(self) -> int:
        """Return 0; a subclass may count its items, for the node's status, which waits for it."""
        _running(self)
        return 0

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Call `save`; its place in the thread's queue pins the state (SNAP-1)."""
        runner = RUNNERS[id(self)]
        await runner.thread.run(partial(runner.save, new_snapshot_dir / "state"))
        return await in_thread(checksum_of, new_snapshot_dir)

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Call `load`; if that fails, the state is empty again."""
        runner = RUNNERS[id(self)]
        await runner.thread.run(partial(runner.load, metadata, snapshot_path))


def begin_query(
    handle_query: Any, query: bytes, reply: Reply, is_wanted: Callable[[], bool]
) -> None:
    """Queue a query for the thread of a machine, given a method for which `has_thread` holds."""
    runner = RUNNERS[id(handle_query.__self__)]
    runner.thread.begin(lambda: runner.answer(query) if is_wanted() else None, reply)


def has_thread(handle_query: object) -> bool:
    """Tell whether a machine's `handle_query` would only wait for the machine's thread."""
    return getattr(handle_query, "__func__", None) is SimpleStateMachine.handle_query


def _running(machine: SimpleStateMachine) -> Runner:
    runner = RUNNERS[id(machine)]
    runner.thread.require_running()
    return runner


def _construct(
    cls: type[SimpleStateMachine], directory: Path, args: Sequence[Any], kwargs: dict[str, Any]
) -> SimpleStateMachine:
    if findings := _findings(cls):
        raise violation(cls, *findings)
    machine = object.__new__(cls)
    runner = Runner(machine, directory, lambda one: cls.__init__(one, *args, **kwargs))
    if args or _takes_directory(cls.__init__):
        args = (runner.attributes["directory"], *args)
    share_names(machine)
    return machine


def _takes_directory(init: Callable[..., None]) -> bool:
    """Tell whether the first parameter is for the directory, and not, say, a dataclass's field."""
    return any(
        first.kind in (first.POSITIONAL_ONLY, first.POSITIONAL_OR_KEYWORD)
        and (first.default is first.empty or first.name == "directory")
        for first in [*inspect.signature(init).parameters.values()][1:2]
    )


def _findings(cls: type[SimpleStateMachine]) -> list[str]:
    """Return what is wrong with the definition of a subclass."""
    findings = []
    for name, argument in _METHODS.items():
        method, expected = getattr(cls, name), f"expected def {name}(self, {argument})"
        if method is getattr(SimpleStateMachine, name) or not callable(method):
            findings.append(f"{name}: missing, {expected}")
        elif inspect.iscoroutinefunction(method):
            findings.append(f"{name}: is async, {expected}")
        elif inspect.isfunction(inspect.getattr_static(cls, name)):
            try:
                inspect.signature(method).bind(cls, argument)
            except TypeError:
                findings.append(f"{name}: takes {inspect.signature(method)}, {expected}")
    if cls.survives is not Survives.NOTHING:
        findings.append("survives: expected none, because every start rebuilds the state")
    return findings
