"""`MachineTests`: the kit for a `Machine` class, with commands drawn from its annotations."""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import UnionType
from typing import Any, ClassVar, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import attrs
import pytest
from hypothesis import reject
from hypothesis import strategies as st

from dengine_sm.application import Application, Command, CommandFailed, Machine, Operation
from dengine_sm.application.host import error_of, logger
from dengine_sm.application.records import fields_of
from dengine_sm.codec import decode_any, encode
from dengine_sm.conformance.case import Case
from dengine_sm.conformance.checks.determinism import DeterminismChecks
from dengine_sm.conformance.checks.snapshot import SnapshotChecks
from dengine_sm.conformance.history import changes
from dengine_sm.conformance.replay import apply_elsewhere, apply_noting, parting
from dengine_sm.conformance.suite import Fixtures
from dengine_sm.conformance.trial import Trial, check, not_bound
from dengine_sm.conformance.workload import Workload
from dengine_sm.contract import StateMachine
from dengine_sm.entries import EntryBlock

# Few values, so that commands meet each other's items.
_VALUES: Mapping[Any, st.SearchStrategy[Any]] = {
    str: st.sampled_from(["a", "b", "c", "d", ""]),
    bytes: st.sampled_from([b"a", b"b", b""]),
    int: st.integers(-2, 12),
    float: st.sampled_from([0.0, 0.1, -1.5, 1e300]),
    Decimal: st.sampled_from([Decimal(text) for text in ("0", "0.10", "-1.5", "12")]),
    UUID: st.sampled_from([UUID(int=1), UUID(int=2)]),
    timedelta: st.sampled_from([timedelta(milliseconds=n) for n in (0, 1, 10, 1000, 100_000)]),
    datetime: st.datetimes(datetime(2023, 11, 1), datetime(2024, 1, 1), timezones=st.just(UTC)),
}


class MachineTests(Fixtures):
    """Finds what would make the replicas of a `Machine` differ.

    class TestInventory(MachineTests):
        machine = Inventory
        histories = [Path("tests/may.history")]  # optional, see `dengine-sm record`
    """

    machine: ClassVar[type[Machine]]
    histories: ClassVar[Sequence[Path]] = ()
    """Files that `dengine-sm record` wrote: their results must stay."""

    def __init_subclass__(cls) -> None:
        """Draw the commands from the class."""
        super().__init_subclass__()
        cls.workload = machine_workload(cls.machine)

    @pytest.fixture
    def open_state_machine(self) -> Callable[[Path], StateMachine]:
        """Return what runs the machine."""
        return functools.partial(Application, self.machine)

    @check("a command returns, or raises Rejected")
    def test_commands_do_not_fail(self, trial: Trial) -> None:
        """Apply random commands, and look for other exceptions."""

        def run(case: Case) -> None:
            driver = case.open()
            for chunk in case.chunks:
                for entry, result in zip(chunk, driver.apply(chunk), strict=True):
                    error = None if result.succeeded else error_of(result.value)
                    if isinstance(error, CommandFailed):
                        name = _describe(entry.data).partition("(")[0]
                        case.expect(f"{name}()", "a result, or Rejected", str(error))
                for name, failure in scheduled.failed:
                    if isinstance(failure, CommandFailed):
                        case.expect(f"scheduled {name}()", "a result, or Rejected", str(failure))
                scheduled.failed.clear()

        scheduled = _ScheduledCommands()
        logger.addHandler(scheduled)
        try:
            trial.explore(run)
        finally:
            logger.removeHandler(scheduled)

    @check("DET-1")
    def test_a_new_process_agrees(self, trial: Trial) -> None:
        """Apply logs here and each in a new process; name the line to blame."""

        def run(case: Case) -> None:
            process = trial.spawn(apply_elsewhere, trial.directory(), case.log)
            here = apply_noting(case.open(), case.log)
            for one, other in zip(here, process, strict=True):
                if (one.result, one.state) != (other.result, other.state):
                    place, *effects = parting(one, other)
                    case.history.append("and the same in a new process")
                    case.expect(place, *effects)
                    break
            process.kill()

        trial.explore(run)

    test_applying_looks_at_the_log_alone = (
        DeterminismChecks.test_det_2_applying_looks_at_the_log_alone
    )
    test_a_snapshot_and_the_rest_give_the_whole = (
        SnapshotChecks.test_snap_2_a_snapshot_and_the_rest_give_the_whole
    )

    @check("an upgrade converts what earlier versions have stored")
    def test_an_upgrade_converts_the_state(self, trial: Trial) -> None:
        """Run commands of each earlier version, go to the newest one, and read every field."""
        *earlier, newest = self.machine.versions.values()
        if not earlier:
            not_bound("there is one version")

        def run(version: int, case: Case) -> None:
            # Another node keeps the earlier version in force until the end.
            first, last = (encode(["node", "other", one]) for one in (version, newest.version))
            calls = [first, *(entry.data for entry in case.log), last]
            driver = case.open()
            driver.apply(EntryBlock(1, 1, [(0, 0)] * len(calls), calls))
            driver.state()

        for old in earlier:
            trial.explore(functools.partial(run, old.version), machine_workload(old).commands)

    @check("changed code gives old entries their old results")
    def test_recorded_results_stay(self, trial: Trial) -> None:
        """Apply recorded histories, and compare the results."""
        if not self.histories:
            not_bound("there are no histories")
        for path in self.histories:
            with trial.case() as case:
                for entry, expected, observed in changes(self.machine, path):
                    call = _describe(entry.data) if entry else "the last state"
                    case.history = [f"entry {entry.index}: {call}"] if entry else []
                    case.expect(f"{call.partition('(')[0]} in {path}", expected, observed)


class _ScheduledCommands(logging.Handler):
    """Collects the errors of scheduled commands, which the machine only logs."""

    def __init__(self) -> None:
        super().__init__()
        self.failed: list[tuple[str, Exception]] = []

    def emit(self, record: logging.LogRecord) -> None:
        """Note the arguments of the warning: name and error."""
        if record.levelno == logging.WARNING:
            self.failed.append(record.args)  # type: ignore[arg-type]  # always both


def machine_workload(machine: type[Machine]) -> Workload:
    """Return commands of a class, and reads of its fields."""
    calls = [
        st.builds(functools.partial(_call, call), _arguments(call))
        for call in machine.operations.values()
        if isinstance(call, Command)
    ]
    others = st.sampled_from([b"", b"malformed", encode([machine.version + 1, "unknown", []])])
    reads = {name: functools.partial(_read, name.encode()) for name in machine.fields}
    commands = st.one_of(*calls * 4, others)
    return Workload(machine.__qualname__, commands, reads, describe=_describe)


def _call(call: Operation[Any, Any, Any], arguments: tuple[Any, ...]) -> bytes:
    return call.to_bytes(arguments, {})


def _read(name: bytes, application: Any) -> Any:
    return application.get(name)


def _describe(command: bytes) -> str:
    try:
        match call := decode_any(command):
            case [int(), str(name), list(arguments), *_]:
                return f"{name}({', '.join(map(repr, arguments))})"
        return repr(call)
    except ValueError:
        return repr(command)


def _arguments(call: Operation[Any, Any, Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    hints = get_type_hints(call.function, None, dict(call.names))
    return st.tuples(*(_strategy_of(hints[name], call.names) for name in call.arguments))


def _strategy_of(annotation: Any, names: Mapping[str, Any]) -> st.SearchStrategy[Any]:
    """Return few values of an annotation that `codec_of` accepts."""
    if annotation in _VALUES:
        return _VALUES[annotation]
    if supertype := getattr(annotation, "__supertype__", None):
        return _strategy_of(supertype, names)
    origin = get_origin(annotation)
    if origin is None and (attrs.has(annotation) or dataclasses.is_dataclass(annotation)):
        fields = {
            argument: _strategy_of(hint, names)
            for _, argument, hint in fields_of(annotation, names)
            if argument
        }
        return st.fixed_dictionaries(fields).map(functools.partial(_record, annotation))
    if origin is None or origin is Literal:
        return st.from_type(annotation)
    parts = [_strategy_of(part, names) for part in get_args(annotation) if part is not ...]
    if origin in (Union, UnionType):
        return st.one_of(parts)
    if origin is dict:
        return st.dictionaries(*parts, max_size=3)
    if origin is tuple and ... not in get_args(annotation):
        return st.tuples(*parts)
    return st.lists(parts[0], max_size=3).map(origin)


def _record(cls: Any, fields: dict[str, Any]) -> Any:
    try:
        return cls(**fields)
    except (TypeError, ValueError):  # of its validators
        reject()
