"""Runs a state machine and its storage engine briefly, in temporary directories.

`check_machine` decides which of three runs are needed:

- `_EngineRun` compares a storage engine with a dict.
- `_ScenarioRun` gives an engine short scenarios, whose failure names the engine's mistake.
- `_MachineRun` applies entries to a state machine, and installs its snapshot in a second one.

A machine that the program gives as an instance gets an `InstanceTrial` instead.
"""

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
from typing import Any, NamedTuple

from dengine_sm._adapters.capabilities import length_of
from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._adapters.simple.boundary import authors_object
from dengine_sm._adapters.simple.forkable import file_findings
from dengine_sm._adapters.traits import is_application
from dengine_sm._base.concurrency.frames import current_frames
from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._base.concurrency.threads import awaited
from dengine_sm._base.reporting.library_errors import catchable
from dengine_sm._base.reporting.source_lines import defined_at, raised_at, running_at
from dengine_sm._base.signatures import attribute
from dengine_sm._base.system.os_errors import missing_feature_in
from dengine_sm._base.system.platform import is_forked_child
from dengine_sm._base.system.scratch import scratch_directory
from dengine_sm._base.system.shortage import raise_if_shortage
from dengine_sm._base.text.password_masking import masked_urls
from dengine_sm.contract import (
    ApplyResult,
    Entry,
    LogId,
    SnapshotMetadata,
    StateMachine,
    Survives,
    destroy_method,
)
from dengine_sm.errors import (
    ConfigError,
    ContractViolationError,
    NotRunningError,
    SnapshotCorruptionError,
    StorageError,
)
from dengine_sm.files import create_identity
from dengine_sm.plugins._loader.outage import Mask, is_outage, outage_error
from dengine_sm.plugins._loader.passed_trials import Observations, Recipe, recall, remember
from dengine_sm.plugins._loader.source import CreateMachine, format_of, install_into
from dengine_sm.plugins._loader.structure import (
    check_and_warn,
    missing_in,
    refuse,
    storage_engine_of,
)
from dengine_sm.snapshots import checksum_of
from dengine_sm.storage._model import MOST_KEYS, MismatchError, ModelledEngine, ModelledView, brief
from dengine_sm.storage._scenarios import Scenario, scenarios, short_history
from dengine_sm.storage.engine import (
    Engine,
    SharedReader,
    SupportsSharedReaders,
    shared_reader_method,
)


class _Subject(NamedTuple):
    """The state machine that a run checks."""

    name: str
    create: CreateMachine
    survives: Survives
    sample: StateMachine
    """A machine from `create`, which is never started."""
    mask: Mask

    @property
    def is_durable(self) -> bool:
        """Whether the state is declared to survive a restart."""
        return self.survives is not Survives.NOTHING


class _Range(NamedTuple):
    """The arguments of a scan."""

    start: bytes
    stop: bytes | None


_TIMEOUT_S = 20.0
"""The time limit for one call, or for one row of a scan; the whole check may take longer."""
_ROOM_BYTES = 16 << 20
"""The free space that a trial run needs; with less, a full disk could look like a plugin's fault.
"""

_KEYS = (b"\0", b"\0S", b"\1", b"A", b"B", b"a", b"a\0", b"a\0b", b"aa", b"b", b"\xff", b"\xff\xff")
"""Keys that an engine confuses or misorders if it treats them as text."""
_KEYS_TO_READ = (*_KEYS, b"absent", b"c", b"empty", b"large")
_KEYS_WITH_A = _Range(b"a", b"b")
_RANGES = (_Range(b"", None), _KEYS_WITH_A, _Range(b"\0", b"a\0"), _Range(b"\xff", None))
_EMPTY_RANGES = (_Range(b"b", b"b"), _Range(b"\xff\xff\xff", None))
"""A range that ends where it begins, and a range after the last key."""
_AWKWARD_ROWS = {
    **dict.fromkeys([b"09", b"9", b"10", b"a ", b"a%", b"a'", b"a/b", b"a_"], b"equal values"),
    "é".encode(): b" \0\r\n",
    b"\x80": b"007",
}
"""Rows that an engine changes if it parses, trims or quotes them. Only the scans read them."""
_KEY_BYTES = 1 << 16
"""The length of the longest key, for an engine that declares no limit."""
_VALUE_BYTES = 250_000

_LAST = LogId(1, 2)
"""The id of the last entry that the trial run applies to a machine."""

_OF_FOUR_METHODS = {"generate_snapshot_data": "save", "apply_snapshot_from_file": "load"}
"""The methods that an adapter calls for these steps."""

_CANNOT_CHECK = "cannot check the state machine {!r}"
_NO_DATA = (
    "; the entry had no data, like those that a node writes itself: if entry.data is empty, only "
    "advance last_applied() and return a result (APPLY-5)"
)
_BAD_COMMAND = "; if the command is bad, return Outcome.REJECTED instead of raising (APPLY-5)"
_SERVER_DOWN = "; if the server is down, raise StorageError"
_FORKED = (
    "; this process was forked, so it does not have the threads that the plugin or its database "
    "may have started in the parent: make no call before the fork"
)

logger = logging.getLogger("dengine_sm.node")


def check_machine(
    name: str,
    create: CreateMachine,
    survives: Survives,
    *,
    is_thorough: bool = False,
    mask: Mask = masked_urls,
    recipe: Recipe | None = None,
) -> Observations:
    """Check a state machine in temporary directories, and destroy the states that it made there.

    Args:
        name: the name that the error shows.
        create: constructs a machine on a directory.
        survives: what the machine's state is declared to survive.
        is_thorough: whether an engine must also pass the scenarios of `storage/_scenarios.py`. A
            node does not demand that, because they would slow each start: they make over three
            times the calls of the other runs, each of which may be a round trip to a server, and
            each scenario creates a storage. `_EngineRun` has those of their cases that cost a few
            calls. A node runs the scenarios only to explain a failure of the machine's own run.
        mask: hides the secrets in the plugin's errors.
        recipe: what `create` is made from. If a machine of this recipe has passed in this process,
            only its methods are checked; see `passed_trials.py`.

    Raises:
        PluginError: `findings` has everything that was found.
        StorageError: the machine's database is down, or the host lacks something.
    """
    with scratch_directory("dengine-sm-check-") as root:
        sample = _checked_sample(name, create, root / "structure", mask)
        _refuse_ambiguous_format(sample)
        # A node does not demand this of a `Machine`, because its data may exist already.
        if is_thorough and is_application(sample):
            refuse("state machine", name, attribute(sample, "problems_of_new_state")())

        if is_thorough or destroy_method(sample) is not None:
            recipe = None  # a state on a server is always checked, as the server may have changed
        if recipe is not None and (earlier := recall(recipe, survives, sample)) is not None:
            return earlier

        if not _has_room(root):
            logger.info("%s: only its methods were checked: no temporary directory has room", name)
            return Observations()

        subject = _Subject(name, create, survives, sample, mask)
        machine_run = _MachineRun(subject, root / "machine")
        if _engine_to_check(sample) is not None:
            findings = _check_with_engine(subject, root, machine_run, is_thorough)
        else:
            findings = machine_run.check()

    _raise_if_the_host_is_at_fault(name, findings, root)
    refuse("state machine", name, findings)

    observations = Observations(machine_run.shares_state, machine_run.empty_len)
    if recipe is not None and not observations.shares_state:
        remember(recipe, survives, sample, observations)
    return observations


def _refuse_ambiguous_format(sample: StateMachine) -> None:
    """Raise the `ConfigError` of `format_of`, which the trial would blame on a method."""
    try:
        format_of(sample)
    except ConfigError:
        raise
    except Exception:  # the trial reports a broken format as a finding
        return


def _checked_sample(name: str, create: CreateMachine, directory: Path, mask: Mask) -> StateMachine:
    """Construct a machine, and return it if its methods fit the contract."""
    try:
        with catchable():
            sample = create(directory)
        findings = check_and_warn(name, sample)
    # The adapter for a class with the four methods raises this if one of those methods is wrong.
    except ContractViolationError as exc:
        refuse("state machine", name, [str(exc)])
    except Exception as exc:
        raise_if_shortage(exc, _CANNOT_CHECK.format(name))
        if is_outage(exc, is_on_server=False):
            raise outage_error(name, mask(_quoted(exc))) from None

        finding = f"constructing it: {type(exc).__name__}: {mask(str(exc))}{raised_at(exc)}"
        if isinstance(exc, AttributeError) and exc.name in Engine.__annotations__:
            finding += "; subclass dengine_sm.kv.Engine, which supplies it"
        refuse("state machine", name, [finding])

    refuse("state machine", name, findings, sample)
    return sample


def _quoted(error: BaseException) -> str:
    """Return the text of an outage's error, with its class unless that is `StorageError`."""
    is_plain = type(error) is StorageError
    return str(error) if is_plain else f"{type(error).__name__}: {error}"


def _has_room(root: Path) -> bool:
    return root.is_dir() and shutil.disk_usage(root).free > _ROOM_BYTES


def _check_with_engine(
    subject: _Subject, root: Path, machine_run: _MachineRun, is_thorough: bool
) -> list[str]:
    """Check a machine's engine, and then the machine; return the findings of the first failure."""
    scenario_run = _ScenarioRun(subject, root / "scenarios")

    if is_thorough and (findings := scenario_run.check()):
        return findings
    if findings := _EngineRun(subject, root / "engine").check():
        return findings

    findings = machine_run.check()
    if findings and not (is_thorough or machine_run.hangs):
        # A failed scenario names the engine's mistake, whereas the machine's finding would speak of
        # its internal rows.
        return scenario_run.check() or findings
    return findings


def _raise_if_the_host_is_at_fault(name: str, findings: list[str], root: Path) -> None:
    """Raise `StorageError` if a finding only shows what the host lacks, such as free space."""
    cannot_check = _CANNOT_CHECK.format(name)

    for finding in findings:
        raise_if_shortage(RuntimeError(finding), cannot_check)
        if str(root) in finding and (advice := missing_feature_in(finding)):
            raise StorageError(f"{cannot_check} in TMPDIR: {finding}{advice}")


def check_checksum(name: str, machine: StateMachine, checksum: bytes, snapshot: Path) -> None:
    """Check the checksum that a machine has returned for a new snapshot.

    This is for a machine that the program gave as an instance, whose trial had an empty state.

    Raises:
        SnapshotCorruptionError: the machine computes its checksum in another way.
    """
    if finding := _checksum_finding(machine, checksum, snapshot):
        text = f"the state machine {name!r} breaks the contract: {finding}"
        raise SnapshotCorruptionError(text, path=snapshot)


def explain_apply_error(
    name: str, machine: StateMachine, commands: Sequence[bytes], error: BaseException
) -> str:
    """Return the message that explains an error of `apply_chunk` to the machine's author.

    This is for a machine that the program gave as an instance.
    `commands` has the data of the entries that may have caused the error.
    """
    problem = f"{type(error).__name__}: {error}{raised_at(error)}"

    if _sees_entries(machine):
        advice = no_data_advice(machine, commands) or _BAD_COMMAND
        problem = f"apply_chunk: {problem}{advice}"

    return f"the state machine {name!r} breaks the contract: {problem}"


def no_data_advice(machine: StateMachine, commands: Sequence[bytes]) -> str:
    """Return advice on entries without data, to append to a message about a failed `apply_chunk`.

    The advice is empty unless one of `commands` is empty, and the machine's author has written
    `apply_chunk`.
    """
    return _NO_DATA if _sees_entries(machine) and not all(commands) else ""


def _sees_entries(machine: StateMachine) -> bool:
    """Tell whether the machine's author wrote `apply_chunk`, and so handles entries directly.

    That is not so for a class with four methods behind an adapter, or for a storage engine.
    """
    return not isinstance(machine, Adapter) and _engine_to_check(machine) is None


def _checksum_finding(machine: StateMachine, checksum: bytes, snapshot: Path) -> str:
    """Return the finding if a machine has returned a wrong checksum for a snapshot; else empty."""
    if _is_checksum_of(snapshot, checksum):
        return ""

    expected = "dengine_sm.snapshots.checksum_of(new_snapshot_dir)"
    place = defined_at(machine, "generate_snapshot_data")
    return f"SNAP-1: checksum: expected {expected}, observed {brief(checksum)}{place}"


def _is_checksum_of(snapshot: Path, returned: Any) -> bool:
    if isinstance(returned, int):  # `bytes` would allocate that many zeros
        return False

    with suppress(TypeError, ValueError):
        return bytes(returned) == checksum_of(snapshot)
    return False


def _engine_to_check(machine: object) -> Any:
    """Return a machine's storage engine; None if it has none, or the engine needs no check.

    An engine's class opts out with `skips_preflight`, as the in-memory engine does.
    """
    engine = storage_engine_of(machine)
    return None if attribute(type(engine), "skips_preflight") else engine


class _Run:
    """The base class of the trial runs, which calls a plugin's code and cleans up after it.

    The code runs in a thread, where it may block, and a call that hangs is reported.

    Args:
        subject: the state machine to check.
        root: the parent of the directories of this run.
    """

    def __init__(self, subject: _Subject, root: Path) -> None:
        self.findings: list[str] = []
        self.hangs = False

        self._subject = subject
        self._root = root
        self._destroys = destroy_method(subject.sample) is not None
        self._engines: list[ModelledEngine] = []
        self._cleanup = ExitStack()

        self._has_reached_storage = False
        """Whether the plugin has read its storage once; until then, its database may be down."""
        self._outage = ""
        """The plugin's error, if it says that its database is down."""

        self._step = "starting"
        """The name of the present step, with which its findings begin."""
        self._steps_begun = 0
        self._when = ""
        """A phrase that findings append to a step's name, such as " after a later write"."""
        self._advice = ""
        """A phrase that ends the findings of the present step."""

    def check(self) -> list[str]:
        """Run the check, and return the findings.

        Raises:
            StorageError: the plugin's database is down.
        """
        findings = self._run_in_thread()
        if self._outage:
            raise outage_error(self._subject.name, self._outage)
        return findings

    def _run_in_thread(self) -> list[str]:
        """Run the check in a thread, and return its findings; a step that hangs is a finding."""
        context = copy_context()  # the thread inherits context variables, as a node's threads do
        thread = threading.Thread(target=context.run, args=[self._run_and_clean_up], daemon=True)
        thread.start()

        while True:
            progress = self._progress()
            thread.join(_TIMEOUT_S)
            if not thread.is_alive():
                return self.findings

            if progress == self._progress():
                self.hangs = True
                hang = self._describe_hang(thread)
                if self._destroys and self._is_first_failure():
                    self._outage = hang
                return [*self.findings, hang]

    def _is_first_failure(self) -> bool:
        """Tell whether an error now would be the plugin's first, before it has read its storage.

        Only such an error may mean that the plugin's database is down.
        """
        return not (self._has_reached_storage or self.findings)

    def _progress(self) -> int:
        return self._steps_begun + sum(engine.rows_compared for engine in self._engines)

    def _describe_hang(self, thread: threading.Thread) -> str:
        with current_frames() as frames:
            calls = [*walk_stack(frames[thread.ident])] if thread.ident in frames else []

        place = running_at(reversed(calls)) or self._place()
        cause = _FORKED if is_forked_child() else ""
        return f"{self._step_name()}: still busy after {_TIMEOUT_S:g} s{place}{cause}"

    def _place(self) -> str:
        """Return the file and line of the plugin's method that the present step calls."""
        if self._engines:
            owner, method = self._engines[-1].called
            return defined_at(owner, method)
        return defined_at(self._subject.sample, self._step)

    def _run(self) -> None:
        raise NotImplementedError

    def _run_and_clean_up(self) -> None:
        for work in (self._run, self._cleanup.close):
            try:
                with catchable():
                    work()
            # `SystemExit` is reported too, because it would otherwise end this thread unnoticed.
            except BaseException as exc:
                self._report(exc)

    def _report(self, error: BaseException) -> None:
        """Add an error to the findings, with the present step and the place in the plugin."""
        mask = self._subject.mask
        problem = f"{type(error).__name__}: {mask(str(error))}"

        if isinstance(error, MismatchError):
            _, expected, observed = error.args
            problem = f"expected {expected}, observed {observed}"
        elif self._is_first_failure():
            if is_outage(error, is_on_server=self._destroys):
                self._outage = mask(_quoted(error))
            elif self._destroys and type(error).__module__ != "builtins":  # a driver's error
                self._advice = _SERVER_DOWN

        place = raised_at(error) or self._place()
        problem = f"{problem.removesuffix(place)}{place}{self._advice}"
        self.findings.append(f"{self._step_name()}: {problem}")

    def _step_name(self) -> str:
        """Return the present step, under the name of the method that the author has written."""
        if isinstance(self._subject.sample, Adapter):
            return _OF_FOUR_METHODS.get(self._step, self._step)
        return self._step

    def _begin(self, step: str) -> None:
        self._step = step + self._when
        self._steps_begun += 1
        self._advice = ""

    def _new_machine(self, name: str) -> StateMachine:
        """Construct a machine on the directory `name`, which is created at its first use."""
        directory = self._root / name
        if not directory.exists():
            directory.mkdir(parents=True)
            if self._destroys:
                create_identity(directory)
                self._cleanup.callback(self._destroy, directory)

        return self._subject.create(directory)

    def _destroy(self, directory: Path) -> None:
        for step in ("destroy_state()", "destroy_state() a second time"):
            self._begin(step)
            if destroy := destroy_method(self._subject.create(directory)):
                destroy()


class _EngineRun(_Run):
    """Compares a storage engine with a dict, and reports the first failure of each kind of read."""

    def __init__(self, subject: _Subject, root: Path) -> None:
        super().__init__(subject, root)
        self._failed_reads: set[str] = set()

    def _run(self) -> None:
        try:
            if engine := self._open_empty("first"):
                self._exercise(engine)
                self._open_empty("second")
        finally:
            self._leave("first")

    def _exercise(self, engine: ModelledEngine) -> None:
        self._check_first_write(engine)
        self._check_view_during_write(engine)
        if shared_reader_method(engine.engine):
            self._check_shared_reader(engine)
        self._check_close(engine)

    def _check_first_write(self, engine: ModelledEngine) -> None:
        rows = _first_rows(engine.engine.max_key_bytes or _KEY_BYTES)
        self._when = " (declare a limit for keys as max_key_bytes)"
        try:
            engine.write(rows)
        except TypeError:  # the method is defined wrongly, so shorter keys would not help
            self._when = ""
            raise
        self._compare(engine, "", [*_RANGES, *_EMPTY_RANGES])

        # The inherited `get_many` only calls `get`, which would be slow for so many keys.
        if getattr(engine.engine.get_many, "__func__", None) is not Engine.get_many:
            keys = [*_KEYS_TO_READ, *rows]
            self._read(engine.get_many, keys[:MOST_KEYS])

    def _check_view_during_write(self, engine: ModelledEngine) -> None:
        view = engine.view()
        self._when = " while a view is open"
        engine.write({b"a": b"changed", b"b": None, b"c": b"new", b"absent": None})
        engine.write({})
        engine.view().close()  # this must not end the older view

        self._when = " after a later write"
        self._compare_view(view)
        self._compare(engine, " after a second write")

    def _check_shared_reader(self, writer: ModelledEngine) -> None:
        """Check the engine's `open_shared_reader`, through which other processes read its data.

        A view that is opened before a write must not show that write, and a later view must.
        """
        engine = _engine_to_check(self._new_machine("first"))
        self._when = ""
        self._begin("shared readers")
        writer.called = (engine, "open_shared_reader")
        _require_methods(engine, SupportsSharedReaders)

        reader = writer.method(engine, "open_shared_reader")()
        _require_methods(reader, SharedReader)

        with closing(reader):
            self._when = " of a shared reader"
            earlier_view = writer.view(reader)
            writer.write({b"a": b"shared"})
            self._compare_view(earlier_view, [_KEYS_WITH_A])
            self._compare_view(writer.view(reader), [_KEYS_WITH_A])
        self._when = " after a shared reader has closed"

    def _check_close(self, engine: ModelledEngine) -> None:
        engine.flush()
        engine.write({b"c": b"written before close()"})
        engine.close()

        if self._subject.is_durable:
            self._when = " after close() and open()"
            engine.reopen()
            self._compare(engine, self._when)
            engine.close()

    def _compare(
        self, engine: ModelledEngine, when: str, ranges: Iterable[_Range] = _RANGES
    ) -> None:
        self._when = when
        self._read(engine.get, _KEYS_TO_READ)
        self._read(engine.get_many, _KEYS_TO_READ)
        self._compare_view(engine.view(), ranges)

    def _compare_view(self, view: ModelledView, ranges: Iterable[_Range] = _RANGES) -> None:
        self._read(view.get, _KEYS_TO_READ)
        for key_range in ranges:
            self._read(view.scan, key_range.start, key_range.stop)
        view.close()

    def _read(self, compare: Callable[..., None], *arguments: object) -> None:
        """Call `compare`, which checks one of the engine's read methods, such as `get` or `scan`.

        A failure becomes a finding, and the run goes on. That method is then not checked again, so
        that one mistake is reported once.
        """
        if compare.__qualname__ in self._failed_reads:
            return

        try:
            with catchable():
                compare(*arguments)
        except Exception as exc:
            self._failed_reads.add(compare.__qualname__)
            self._report(exc)

    def _open(self, name: str) -> ModelledEngine:
        engine = ModelledEngine(
            lambda: _engine_to_check(self._new_machine(name)), self._begin, is_strict=False
        )
        self._engines.append(engine)
        engine.open()
        return engine

    def _open_empty(self, name: str) -> ModelledEngine | None:
        """Open an engine in a new directory, and check that it is empty.

        If it has rows, this records a finding and returns None. The rows may be real data, so the
        run must not write to that engine.
        """
        self._when = " in a new directory"
        engine = self._open(name)

        view = engine.view()
        scan = engine.method(view.view, "scan", "b'', None")
        row = next(iter(scan(b"", None)), None)
        self._has_reached_storage = True

        if row is not None:
            self.findings.append(
                f"{self._step}: expected no rows, observed the key {brief(row[0])}; each directory "
                f"needs storage of its own, see dengine_sm.kv.state_id{self._place()}"
            )
        view.close()

        return engine if row is None else None

    def _leave(self, name: str) -> None:
        """Close all engines of this run, and delete the rows that it wrote in the directory `name`.

        The rows could otherwise stay on a database server. They are left alone if the machine has
        `destroy_state`, which deletes them later.
        """
        self._when = ""
        self._close_all()

        # The clean-up changes `_step` and `_engines`, so both are restored below. An exception that
        # has ended the run is reported only after this method, and has to name the failed step.
        step = self._step
        engines = [*self._engines]

        if engines and engines[0].written and not self._destroys:
            with suppress(Exception), catchable():
                self._open(name).write(dict.fromkeys(engines[0].written))
            self._close_all()

        self._step = step
        self._engines = engines

    def _close_all(self) -> None:
        for engine in self._engines:
            engine.abandon()  # this ignores errors, since `_check_close` tests `close`


def _first_rows(key_bytes: int) -> dict[bytes, bytes]:
    """Return rows with awkward keys and values, and enough others to fill a page of a scan."""
    rows = {key: b"value of " + key for key in _KEYS} | _AWKWARD_ROWS
    rows[b"empty"] = b""
    rows[b"large"] = b"v" * _VALUE_BYTES

    # The key is incompressible, because some limits apply after compression.
    longest = b"k" + shake_128().digest(key_bytes - 1)
    rows[longest] = b"value of the longest key"

    return rows | {b"n%d" % number: b"%d" % number for number in range(1100)}


def _require_methods(owner: object, protocol: type) -> None:
    if findings := missing_in(owner, protocol):
        raise TypeError("; ".join(findings))


class _ScenarioRun(_EngineRun):
    """Runs the test scenarios of `storage/_scenarios.py` on an engine, until one fails.

    The finding lists the calls that led to the failure.
    """

    def __init__(self, subject: _Subject, root: Path) -> None:
        super().__init__(subject, root)
        self._calls: list[str] = []

    def _run(self) -> None:
        for number, (clause, scenario) in enumerate(scenarios(self._subject.is_durable)):
            name = str(number)
            try:
                with catchable():
                    self._play(scenario, name)
            except (Exception, SystemExit) as exc:
                self._report(exc)
                self.findings[-1] += self._history(clause)

            self._leave(name)
            if self.findings:
                return

    def _play(self, scenario: Scenario, name: str) -> None:
        self._calls = []
        self._engines = []

        if engine := self._open_empty(name):
            self._when = ""
            del self._calls[1:]  # the history shows `open`, but not the check for rows
            scenario(engine)
            engine.close()

    def _history(self, clause: str) -> str:
        lines = [f"\n    history, which breaks {clause}:", *short_history(self._calls)]
        return "\n      ".join(lines)

    def _begin(self, step: str) -> None:
        super()._begin(step)
        self._calls.append(step)


class _MachineRun(_Run):
    """Checks a state machine's basic methods against the contract, in temporary directories.

    It applies two empty entries, takes a snapshot, and installs that in a second machine.
    """

    def __init__(self, subject: _Subject, root: Path) -> None:
        super().__init__(subject, root)
        self.shares_state = False
        self.empty_len: int | None = None

        # If the machine has an engine, `_EngineRun` has already read the storage.
        self._has_reached_storage = _engine_to_check(subject.sample) is not None
        self._running: list[StateMachine] = []
        self._snapshot = root / "snapshot"

    def _run(self) -> None:
        # `asyncio.run` would not do, because its thread pool refuses work while the process exits.
        # A worker may become the primary worker, and so run this check, during its exit.
        run_in_new_loop(self._run_and_stop())

    async def _run_and_stop(self) -> None:
        try:
            await self._exercise()
        finally:
            for machine in self._running:
                with suppress(Exception, SystemExit), catchable():  # there is a finding already
                    await awaited(machine.stop())

    async def _exercise(self) -> None:
        machine = self._new_machine("first")
        self._check_stopped(machine)

        await self._start(machine)
        applied = machine.last_applied()
        self._has_reached_storage = True

        self._expect("APPLY-2", "last_applied() of a new machine", LogId.ZERO, applied)
        if applied != LogId.ZERO:
            return  # the machine ignores its directory, so its state may be real data

        self.empty_len = length_of(machine)
        format = await self._check_apply(machine)

        checksum = await self._write_snapshot(machine)
        if finding := _checksum_finding(machine, checksum, self._snapshot):
            self.findings.append(finding)
            return  # an install may fail for the same reason

        await self._check_install(machine, SnapshotMetadata(_LAST, checksum, format))
        await self._check_restart()

    def _check_stopped(self, machine: StateMachine) -> None:
        with suppress(NotRunningError):
            machine.last_applied()
            place = defined_at(machine, "last_applied")
            self.findings.append(f"START-3: last_applied() answers before start(){place}")

    async def _check_apply(self, machine: StateMachine) -> str:
        """Apply two entries without data, check the results, and return the machine's format."""
        self._begin("apply_chunk")
        self._advice = no_data_advice(machine, [b""])
        format = format_of(machine)

        indices = []
        for index in (1, _LAST.index):
            entry = Entry(index, _LAST.term, time_ms=1000, elapsed_ms=1000, data=b"", format=format)
            indices += _indices(await machine.apply_chunk([entry]))

        self._expect("APPLY-1", "indices of results", [1, 2], indices)
        self._expect_last(machine, "apply_chunk", "APPLY-2")
        return format

    async def _write_snapshot(self, machine: StateMachine) -> bytes:
        """Have a machine write a snapshot, and return the checksum that it gives."""
        self._begin("generate_snapshot_data")
        self._snapshot.mkdir()

        checksum = await machine.generate_snapshot_data(self._snapshot, machine.last_applied())
        if checksum is None or isinstance(checksum, str):
            raise MismatchError("", "checksum_of(new_snapshot_dir) as its result", brief(checksum))
        return checksum

    async def _check_install(self, first: StateMachine, metadata: SnapshotMetadata) -> None:
        self._begin("apply_snapshot_from_file")
        second = self._new_machine("second")
        await self._start(second)
        self.shares_state = _share_state(first, second)

        await install_into(second, metadata, self._snapshot)
        self._expect_last(second, "a snapshot", "SNAP-2")
        self.findings += file_findings(first) or file_findings(second)

    async def _check_restart(self) -> None:
        self._begin("stop")
        while self._running:
            await self._stop_newest()

        self._begin("starting again")
        if self._subject.is_durable:
            machine = self._new_machine("first")
            await self._start(machine)
            self._expect_last(machine, "stop and start", "CRASH-2")
            await self._stop_newest()

    async def _start(self, machine: StateMachine) -> None:
        self._running.append(machine)
        await awaited(machine.start())

    async def _stop_newest(self) -> None:
        machine = self._running.pop()
        await awaited(machine.stop())

    def _expect(self, clause: str, what: str, expected: object, observed: object) -> None:
        if expected != observed:
            text = f"{clause}: {what}: expected {expected}, observed {observed}"
            self.findings.append(text + self._place() + self._advice)

    def _expect_last(self, machine: StateMachine, after: str, clause: str) -> None:
        self._expect(clause, f"last_applied() after {after}", _LAST, machine.last_applied())


class InstanceTrial:
    """Gives a machine that the program has built itself the trial run, at its first reset.

    The trial has no second machine, so it overwrites the instance's state. That is why it waits
    until the node has locked and accepted the data, and is about to discard that state anyway.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._has_passed = False

    async def reset(self, machine: StateMachine) -> None:
        """Empty the started machine.

        Raises:
            PluginError: `findings` has everything that the trial has found.
        """
        await machine.reset()
        if self._has_passed:
            return

        subject = _Subject(self._name, lambda _: machine, Survives.NOTHING, machine, masked_urls)
        with scratch_directory("dengine-sm-check-") as root:
            findings = await _InstanceRun(subject, root).check_started() if _has_room(root) else []

        _raise_if_the_host_is_at_fault(self._name, findings, root)
        refuse("state machine", self._name, findings)
        self._has_passed = True


class _InstanceRun(_MachineRun):
    """Applies two empty entries to a started instance, and installs their snapshot after a reset.

    It runs in the node's event loop, to which the instance may have bound its connections.
    """

    async def check_started(self) -> list[str]:
        """Run the check on an empty instance, leave that empty, and return the findings."""
        try:
            with catchable():
                await self._exercise()
        except StorageError:  # the machine's storage has failed, and not its code
            raise
        except Exception as exc:
            self._report(exc)
        return self.findings

    async def _exercise(self) -> None:
        machine = self._subject.sample
        self._has_reached_storage = True
        self._begin("reset")
        self._expect_empty(machine)
        if self.findings:
            return

        format = await self._check_apply(machine)
        checksum = await self._write_snapshot(machine)
        if finding := _checksum_finding(machine, checksum, self._snapshot):
            self.findings.append(finding)
            return  # an install may fail for the same reason

        await self._reset(machine)
        if self.findings:
            return

        self._begin("apply_snapshot_from_file")
        await install_into(machine, SnapshotMetadata(_LAST, checksum, format), self._snapshot)
        self._expect_last(machine, "a snapshot", "SNAP-2")
        await self._reset(machine)

    async def _reset(self, machine: StateMachine) -> None:
        self._begin("reset")
        await machine.reset()
        self._expect_empty(machine)

    def _expect_empty(self, machine: StateMachine) -> None:
        self._expect("reset", "last_applied() afterwards", LogId.ZERO, machine.last_applied())


def _indices(results: Iterable[ApplyResult]) -> list[int]:
    """Return the log indices of the results of `apply_chunk`.

    A plugin may return anything, so this raises `MismatchError` for a value of the wrong type.
    """
    try:
        return [int(result.index) for result in results]
    except (TypeError, AttributeError):
        expected = "a list with an ApplyResult for each entry (APPLY-1)"
        raise MismatchError("", expected, brief(results)) from None


def _share_state(used: StateMachine, new: StateMachine) -> bool:
    """Tell whether two instances of a state machine wrongly share their state.

    `used` has applied entries, and `new` has not. They count as sharing their state if the
    `last_applied()` of either raises or does not show that. They also do if both have the very same
    empty dict, list or set as an attribute.
    """
    if _share_a_container(used, new):
        return True

    with suppress(Exception):
        observed = [used.last_applied(), new.last_applied()]
        return observed != [_LAST, LogId.ZERO]
    return True


def _share_a_container(used: StateMachine, new: StateMachine) -> bool:
    used_object = authors_object(used)
    new_object = authors_object(new)

    owners = [new_object]
    if not isinstance(new, Adapter):  # an adapter copies or checks the containers of its class
        owners += type(new_object).__mro__
    names = {name for owner in owners for name in getattr(owner, "__dict__", ())}

    for name in names - {"readable_formats", "same_commands_as"}:
        value = inspect.getattr_static(used_object, name, None)
        is_shared = value is inspect.getattr_static(new_object, name, None)
        if is_shared and _is_empty_container(value) and not name.startswith("__"):
            return True
    return False


def _is_empty_container(value: object) -> bool:
    return isinstance(value, dict | list | set) and not value
