"""Runs a state machine and its storage engine briefly, in temporary directories."""

from __future__ import annotations

import inspect
import logging
import shutil
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from contextvars import copy_context
from hashlib import shake_128
from pathlib import Path
from traceback import walk_stack
from typing import Any

from dengine_sm._base.frames import current_frames
from dengine_sm._base.library_errors import catchable
from dengine_sm._base.loop_thread import run_in_new_loop
from dengine_sm._base.os_errors import missing_feature_in
from dengine_sm._base.platform import is_forked_child
from dengine_sm._base.scratch import scratch_directory
from dengine_sm._base.shortage import raise_if_shortage
from dengine_sm._base.signatures import attribute
from dengine_sm._base.source_lines import defined_at, raised_at, running_at
from dengine_sm._base.threads import awaited
from dengine_sm._capabilities import length_of
from dengine_sm._identity import create_identity
from dengine_sm._loader.source import format_of, install_into
from dengine_sm._loader.structure import check_and_warn, missing_in, refuse
from dengine_sm._simple.adapter import Adapter
from dengine_sm._simple.boundary import authors_object
from dengine_sm._simple.plain import PlainAdapter
from dengine_sm.contract import (
    Entry,
    LogId,
    SnapshotMetadata,
    StateMachine,
    Survives,
    destroy_method,
)
from dengine_sm.errors import NotRunningError, SnapshotCorruptionError, StorageError
from dengine_sm.snapshots import checksum_of
from dengine_sm.storage._model import MOST_KEYS, MismatchError, ModelledEngine, ModelledView, brief
from dengine_sm.storage._scenarios import scenarios, short_history
from dengine_sm.storage.engine import (
    Engine,
    ExternalEngine,
    SharedReader,
    SupportsSharedReaders,
    shared_reader_method,
)

_TIMEOUT_S = 20.0
"""The time limit for one call, or for one row of a scan; the whole check may take longer."""

_KEYS = (b"\0", b"\0S", b"\1", b"A", b"B", b"a", b"a\0", b"a\0b", b"aa", b"b", b"\xff", b"\xff\xff")
_LOOKED_AT = (*_KEYS, b"absent", b"c", b"empty", b"large")
_RANGES = ((b"", None), (b"a", b"b"), (b"\0", b"a\0"), (b"\xff", None))
_KEY_BYTES = 1 << 16
_VALUE_BYTES = 250_000
_CHECK = "cannot check the state machine {!r}"
_ROOM_BYTES = 16 << 20
"""The free space that a trial run needs; with less, a full disk could look like a plugin's fault.
"""

_LAST = LogId(1, 2)
"""The id of the last entry that the trial run applies to a machine."""
_NO_DATA = (
    "; the entry had no data, like those that a node writes itself: if entry.data is empty, only "
    "advance last_applied() and return a result (APPLY-5)"
)
_BAD_COMMAND = "; if the command is bad, return Outcome.REJECTED instead of raising (APPLY-5)"
_FORKED = (
    "; this process was forked, so it does not have the threads that the plugin or its database "
    "may have started in the parent: make no call before the fork"
)

logger = logging.getLogger("dengine_sm.node")


def check_machine(
    name: str,
    create: Callable[[Path], StateMachine],
    survives: Survives,
    *,
    is_thorough: bool = False,
) -> tuple[bool, int | None]:
    """Check a state machine in temporary directories, and destroy the states that it made there.

    Args:
        name: the name that the error shows.
        create: constructs a machine on a directory.
        survives: what the machine's state is declared to survive.
        is_thorough: whether an engine must also pass the scenarios of `storage/_scenarios.py`. A
            node starts with an engine that fails them, as earlier releases do, and runs them only
            to explain a refusal.

    Returns:
        Whether two machines from `create` share their state, and the `len()` of a new machine if it
        is known.

    Raises:
        PluginError: `findings` has everything that was found.
    """
    with scratch_directory("dengine-sm-check-") as root:
        try:
            with catchable():
                machine = create(root / "structure")
            findings = check_and_warn(name, machine)
        except Exception as exc:
            raise_if_shortage(exc, _CHECK.format(name))
            findings = [f"constructing it: {type(exc).__name__}: {exc}{raised_at(exc)}"]
            refuse("state machine", name, findings)
        refuse("state machine", name, findings, machine)
        if not (root.is_dir() and shutil.disk_usage(root).free > _ROOM_BYTES):
            logger.info("%s: only its methods were checked: no temporary directory has room", name)
            return False, None
        has_engine = bool(_engine_to_check(machine))
        # The kit does not run the scenarios on an `ExternalEngine` either.
        is_thorough &= not isinstance(_engine_to_check(machine), ExternalEngine)
        causes = _ScenarioRun(create, survives, Path(root, "scenarios"), machine)
        if has_engine:
            engine_run = _EngineRun(create, survives, Path(root, "engine"), machine)
            findings = (is_thorough and causes.check()) or engine_run.check()
        run = _MachineRun(create, survives, Path(root, "machine"), machine)
        if not findings:
            findings = run.check()
            if findings and has_engine and not (is_thorough or run.hangs):
                # A failed scenario names the engine's mistake, whereas the machine's finding would
                # speak of its internal rows.
                findings = causes.check() or findings
    for finding in findings:  # what the host lacks is no fault of the plugin
        raise_if_shortage(RuntimeError(finding), _CHECK.format(name))
        if str(root) in finding and (advice := missing_feature_in(finding)):
            raise StorageError(f"{_CHECK.format(name)} in TMPDIR: {finding}{advice}")
    refuse("state machine", name, findings)
    return run.shares_state, run.empty_len


def check_checksum(name: str, machine: StateMachine, checksum: bytes, snapshot: Path) -> None:
    """Check the checksum of a new snapshot, for a machine instance, which has had no trial run.

    Raises:
        SnapshotCorruptionError: the machine computes its checksum in another way.
    """
    if finding := _checksum_finding(machine, checksum, snapshot):
        text = f"the state machine {name!r} breaks the contract: {finding}"
        raise SnapshotCorruptionError(text, path=snapshot)


def explain_apply_error(
    name: str, machine: StateMachine, commands: Sequence[bytes], error: BaseException
) -> str:
    """Explain an error of `apply_chunk`, for a machine instance, which has had no trial run.

    `commands` has the data of the entries that may have caused the error.
    """
    problem = f"{type(error).__name__}: {error}{raised_at(error)}"

    if _sees_entries(machine):
        advice = no_data_advice(machine, commands) or _BAD_COMMAND
        problem = f"apply_chunk: {problem}{advice}"

    return f"the state machine {name!r} breaks the contract: {problem}"


def no_data_advice(machine: StateMachine, commands: Sequence[bytes]) -> str:
    """Return the end of a finding about some entries; empty unless one of them had no data."""
    return _NO_DATA if _sees_entries(machine) and not all(commands) else ""


def _sees_entries(machine: StateMachine) -> bool:
    """Tell whether the author wrote `apply_chunk`, and not four methods or an engine."""
    return not (isinstance(machine, Adapter) or _engine_to_check(machine))


def _checksum_finding(machine: StateMachine, checksum: Any, snapshot: Path) -> str:
    """Return the finding if a machine has returned a wrong checksum for a snapshot; else empty."""
    with suppress(TypeError, ValueError):
        if not isinstance(checksum, int) and bytes(checksum) == checksum_of(snapshot):
            return ""
    expected = "dengine_sm.snapshots.checksum_of(new_snapshot_dir)"
    place = defined_at(machine, "generate_snapshot_data")
    return f"SNAP-1: checksum: expected {expected}, observed {brief(checksum)}{place}"


def _engine_to_check(machine: Any) -> Any:
    """Return a machine's storage engine; None if it has none, or the engine needs no check.

    An engine's class opts out with `skips_preflight`, as the in-memory engine does.
    """
    engine = attribute(machine, "storage_engine")
    is_engine = hasattr(engine, "max_key_bytes")  # the machine may mean something else by the name
    return engine if is_engine and not attribute(type(engine), "skips_preflight") else None


class _Run:
    """Runs a plugin's code in a thread, where it may block, and cleans up after it.

    Args:
        create: constructs a machine on a directory.
        survives: what the state is declared to survive.
        root: the parent of the directories of this run.
        sample: a machine from `create`.
    """

    def __init__(
        self, create: Callable[[Path], StateMachine], survives: Survives, root: Path, sample: object
    ) -> None:
        self.findings: list[str] = []
        self.hangs = False
        self.step = "starting"
        self._steps = 0
        self._when = ""
        """A phrase that findings append to a step's name, such as " after a later write"."""
        self._advice = ""
        """A phrase that ends the findings of the present step."""
        self._engines: list[ModelledEngine] = []
        self._create = create
        self._survives = survives
        self._root = root
        self._sample = sample
        self._destroys = destroy_method(sample) is not None
        self._cleanup = ExitStack()

    def check(self) -> list[str]:
        """Run the check in a thread, and return the findings; a step that hangs is a finding."""
        run = copy_context().run  # the thread inherits context variables, as a node's threads do
        thread = threading.Thread(target=run, args=[self._run_and_clean_up], daemon=True)
        thread.start()
        while True:
            progress = self._progress()
            thread.join(_TIMEOUT_S)
            if not thread.is_alive():
                return self.findings
            if progress == self._progress():
                self.hangs = True
                with current_frames() as tops:
                    calls = [*walk_stack(tops[thread.ident])] if thread.ident in tops else []
                place = running_at(reversed(calls)) or self._place()
                cause = _FORKED if is_forked_child() else ""
                finding = f"{self.step}: still busy after {_TIMEOUT_S:g} s{place}{cause}"
                return [*self.findings, finding]

    def _place(self) -> str:
        """Return the file and line of the plugin's method that the present step calls."""
        if self._engines:
            return defined_at(*self._engines[-1].called)
        return defined_at(self._sample, self.step)

    def _progress(self) -> int:
        return self._steps + sum(engine.rows_compared for engine in self._engines)

    def _run(self) -> None:
        raise NotImplementedError

    def _run_and_clean_up(self) -> None:
        for work in (self._run, self._cleanup.close):
            try:
                with catchable():
                    work()
            except Exception as exc:
                self._report(exc)

    def _report(self, error: Exception) -> None:
        problem = f"{type(error).__name__}: {error}"
        if isinstance(error, MismatchError):
            problem = "expected {1}, observed {2}".format(*error.args)
        place = raised_at(error) or self._place()
        self.findings.append(f"{self.step}: {problem.removesuffix(place)}{place}{self._advice}")

    def _begin(self, step: str) -> None:
        self.step = step + self._when
        self._steps += 1
        self._advice = ""

    def _new_machine(self, name: str) -> StateMachine:
        directory = self._root / name
        if not directory.exists():
            directory.mkdir(parents=True)
            if self._destroys:
                create_identity(directory)
                self._cleanup.callback(self._destroy, directory)
        return self._create(directory)

    def _destroy(self, directory: Path) -> None:
        for step in ("destroy_state()", "destroy_state() a second time"):
            self._begin(step)
            if destroy := destroy_method(self._create(directory)):
                destroy()


class _EngineRun(_Run):
    """Compares a storage engine with a dict, and reports the first failure of each kind of read."""

    def _run(self) -> None:
        self._wrong: set[str] = set()
        try:
            if engine := self._open_empty("first"):
                self._exercise(engine)
                self._open_empty("second")
        finally:
            self._leave("first")

    def _open(self, name: str) -> ModelledEngine:
        engine = ModelledEngine(
            lambda: _engine_to_check(self._new_machine(name)), self._begin, is_strict=False
        )
        self._engines.append(engine)
        engine.open()
        return engine

    def _open_empty(self, name: str) -> ModelledEngine | None:
        """Open an engine in a new directory; return None if it has rows, which may be real data."""
        self._when = " in a new directory"
        engine = self._open(name)
        view = engine.view()
        row = next(iter(engine.method(view.view, "scan", "b'', None")(b"", None)), None)
        if row is not None:
            self.findings.append(
                f"{self.step}: expected no rows, observed the key {brief(row[0])}; each directory "
                f"needs storage of its own, see dengine_sm.kv.state_id{self._place()}"
            )
        view.close()
        return engine if row is None else None

    def _close_all(self) -> None:
        for engine in self._engines:
            engine.abandon()  # `_exercise` reports what `close` raises

    def _leave(self, name: str) -> None:
        """Close all engines of this run, and delete the rows that it wrote in the directory `name`.

        The rows could otherwise stay on a database server. They are left alone if the machine has
        `destroy_state`, which deletes them later.
        """
        self._when = ""
        self._close_all()
        # Both are restored below, because a failure is reported after this method, and has to name
        # its own step.
        step, engines = self.step, [*self._engines]
        if engines and engines[0].written and not self._destroys:
            with suppress(Exception), catchable():
                self._open(name).write(dict.fromkeys(engines[0].written))
            self._close_all()
        self.step, self._engines = step, engines

    def _exercise(self, engine: ModelledEngine) -> None:
        rows = {key: b"value of " + key for key in _KEYS}
        rows |= {b"empty": b"", b"large": b"v" * _VALUE_BYTES}
        # The key is incompressible, because some limits apply after compression.
        longest = b"k" + shake_128().digest((engine.engine.max_key_bytes or _KEY_BYTES) - 1)
        rows[longest] = b"value of the longest key"
        rows |= {b"n%d" % number: b"%d" % number for number in range(1100)}
        changes = {b"a": b"changed", b"b": None, b"c": b"new"}
        self._when = " (declare a limit for keys as max_key_bytes)"
        engine.write(rows)
        self._compare(engine, "")
        # The inherited `get_many` only calls `get`, which would be slow for so many keys.
        if getattr(engine.engine.get_many, "__func__", None) is not Engine.get_many:
            self._read(engine.get_many, [*_LOOKED_AT, *rows][:MOST_KEYS])
        view, self._when = engine.view(), " while a view is open"
        engine.write(changes)
        self._when = " after a later write"
        self._compare_view(view)
        self._compare(engine, " after a second write")
        if shared_reader_method(engine.engine):
            self._share(engine)
        engine.flush()
        engine.write({b"c": b"written before close()"})
        engine.close()
        if self._survives is not Survives.NOTHING:
            self._when = " after close() and open()"
            engine.reopen()
            self._compare(engine, self._when)
            engine.close()

    def _share(self, writer: ModelledEngine) -> None:
        """Check the engine's `open_shared_reader`, through which other processes read its data.

        A view that is opened before a write must not show that write, and a later view must.
        """
        engine, self._when = _engine_to_check(self._new_machine("first")), ""
        self._begin("shared readers")
        writer.called = engine, "open_shared_reader"
        if findings := missing_in(engine, SupportsSharedReaders):
            raise TypeError("; ".join(findings))
        reader = writer.method(engine, "open_shared_reader")()
        if findings := missing_in(reader, SharedReader):
            raise TypeError("; ".join(findings))
        with closing(reader):
            self._when = " of a shared reader"
            view = writer.view(reader)
            writer.write({b"a": b"shared"})
            self._compare_view(view, _RANGES[1:2])
            self._compare_view(writer.view(reader), _RANGES[1:2])
        self._when = " after a shared reader has closed"

    def _compare(self, engine: ModelledEngine, when: str) -> None:
        self._when = when
        self._read(engine.get, _LOOKED_AT)
        self._read(engine.get_many, _LOOKED_AT)
        self._compare_view(engine.view())

    def _compare_view(self, view: ModelledView, ranges: Iterable[Any] = _RANGES) -> None:
        self._read(view.get, _LOOKED_AT)
        for start, stop in ranges:
            self._read(view.scan, start, stop)
        view.close()

    def _read(self, compare: Callable[..., None], *arguments: Any) -> None:
        """Call `compare`, which checks one of the engine's read methods, such as `get` or `scan`.

        A failure becomes a finding, and the run goes on. That method is then not checked again, so
        that one mistake is reported once.
        """
        if compare.__qualname__ not in self._wrong:
            try:
                with catchable():
                    compare(*arguments)
            except Exception as exc:
                self._wrong.add(compare.__qualname__)
                self._report(exc)


class _ScenarioRun(_EngineRun):
    """Runs the test scenarios of `storage/_scenarios.py` on an engine, until one fails.

    The finding lists the calls that led to the failure.
    """

    def _run(self) -> None:
        for number, (clause, scenario) in enumerate(
            scenarios(self._survives is not Survives.NOTHING)
        ):
            self._calls: list[str] = []
            self._engines = []
            try:
                with catchable():
                    if engine := self._open_empty(str(number)):
                        self._when, self._calls = "", self._calls[:1]
                        scenario(engine)
                        engine.close()
            except Exception as exc:
                self._report(exc)
                self.findings[-1] += "\n      ".join(
                    [f"\n    history, which breaks {clause}:", *short_history(self._calls)]
                )
            self._leave(str(number))
            if self.findings:
                return

    def _begin(self, step: str) -> None:
        super()._begin(step)
        self._calls.append(step)


def _indices(results: Any) -> list[int]:
    try:
        return [int(result.index) for result in results]
    except (TypeError, AttributeError):
        expected = "a list with an ApplyResult for each entry (APPLY-1)"
        raise MismatchError("", expected, brief(results)) from None


def _share_state(used: StateMachine, new: StateMachine) -> bool:
    """Tell whether two instances of a state machine wrongly share their state.

    `used` has applied entries, and `new` has not. They share state if their `last_applied()` does
    not show that, or if both have the very same empty dict, list or set as an attribute.
    """
    pair = authors_object(used), authors_object(new)
    # A `PlainAdapter` checks the containers of its class itself.
    owners = [] if isinstance(new, PlainAdapter) else type(pair[1]).__mro__
    names = {name for owner in (pair[1], *owners) for name in getattr(owner, "__dict__", ())}
    for name in names - {"readable_formats", "same_commands_as"}:
        one, other = (inspect.getattr_static(machine, name, None) for machine in pair)
        if one is other and isinstance(one, dict | list | set) and not one and name[:2] != "__":
            return True
    with suppress(Exception):
        return (used.last_applied(), new.last_applied()) != (_LAST, LogId.ZERO)
    return True


class _MachineRun(_Run):
    """Checks a state machine's basic methods against the contract, in temporary directories.

    It applies two empty entries, takes a snapshot, and installs that in a second machine.
    """

    shares_state = False
    empty_len: int | None = None

    def _run(self) -> None:
        # `asyncio.run` would not do: a worker may become the primary worker while its process
        # exits.
        run_in_new_loop(self._run_and_stop())

    async def _run_and_stop(self) -> None:
        self._running: list[StateMachine] = []
        try:
            await self._exercise()
        finally:
            for machine in self._running:
                with suppress(Exception), catchable():  # there is a finding already
                    await awaited(machine.stop())

    async def _start(self, machine: StateMachine) -> StateMachine:
        self._running.append(machine)
        await awaited(machine.start())
        return machine

    async def _stop(self) -> None:
        await awaited(self._running.pop().stop())

    def _expect(self, clause: str, what: str, expected: object, observed: object) -> None:
        if expected != observed:
            text = f"{clause}: {what}: expected {expected}, observed {observed}"
            self.findings.append(text + self._place() + self._advice)

    async def _exercise(self) -> None:
        machine = self._new_machine("first")
        try:
            machine.last_applied()
            place = defined_at(machine, "last_applied")
            self.findings.append(f"START-3: last_applied() answers before start(){place}")
        except NotRunningError:
            pass
        applied = (await self._start(machine)).last_applied()
        self._expect("APPLY-2", "last_applied() of a new machine", LogId.ZERO, applied)
        if applied != LogId.ZERO:
            return  # the machine ignores its directory, so its state may be real data
        self.empty_len = length_of(machine)
        self._begin("apply_chunk")
        self._advice = no_data_advice(machine, [b""])
        format, indices = format_of(machine), []
        for index in (1, _LAST.index):
            entry = Entry(index, _LAST.term, 1000, 1000, b"", format=format)
            indices += _indices(await machine.apply_chunk([entry]))
        self._expect("APPLY-1", "indices of results", [1, 2], indices)
        self._check_last(machine, "apply_chunk", "APPLY-2")
        self._begin("generate_snapshot_data")
        snapshot = self._root / "snapshot"
        snapshot.mkdir()
        checksum: Any = await machine.generate_snapshot_data(snapshot, machine.last_applied())
        if checksum is None or isinstance(checksum, str):
            raise MismatchError("", "checksum_of(new_snapshot_dir) as its result", brief(checksum))
        if finding := _checksum_finding(machine, checksum, snapshot):
            self.findings.append(finding)
            return  # an install may fail for the same reason
        self._begin("apply_snapshot_from_file")
        other = await self._start(self._new_machine("second"))
        self.shares_state = _share_state(machine, other)
        await install_into(other, SnapshotMetadata(_LAST, checksum, format), snapshot)
        self._check_last(other, "a snapshot", "SNAP-2")
        self._begin("stop")
        await self._stop()
        await self._stop()
        self._begin("starting again")
        if self._survives is not Survives.NOTHING:
            machine = await self._start(self._new_machine("first"))
            self._check_last(machine, "stop and start", "CRASH-2")
            await self._stop()

    def _check_last(self, machine: StateMachine, after: str, clause: str) -> None:
        self._expect(clause, f"last_applied() after {after}", _LAST, machine.last_applied())
