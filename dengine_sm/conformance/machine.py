"""`MachineTests`: the kit for a `Machine` class, with commands drawn from its annotations."""

from __future__ import annotations

import copy
import dataclasses
import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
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
from dengine_sm.conformance.findings import differ
from dengine_sm.conformance.history import changes
from dengine_sm.conformance.reference import Reference
from dengine_sm.conformance.subject import Subject
from dengine_sm.conformance.suite import Fixtures
from dengine_sm.conformance.trial import Trial, check, not_bound
from dengine_sm.conformance.tripwire import Tripwire
from dengine_sm.conformance.workload import Workload
from dengine_sm.contract import StateMachine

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
    """Finds commands, timers and converters of a `Machine` that fail, and changed behaviour.

    class TestInventory(MachineTests):
        machine = Inventory
        histories = [Path("tests/may.history")]  # optional, see `dengine-sm record`
    """

    machine: ClassVar[type[Machine]]
    histories: ClassVar[Sequence[Path]] = ()
    """Files that `dengine-sm record` wrote: the results and changes of their calls must stay."""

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
        """Run random commands, and look for other exceptions."""

        def run(case: Case) -> None:
            failed = [(name, one) for name, one in scheduled.failed if type(one) is CommandFailed]
            scheduled.failed.clear()
            for command, result in case.answers:
                case.note_command(command)
                error = error_of(result.value) if result and not result.succeeded else None
                if isinstance(error, CommandFailed):
                    name = _describe(command.data).partition("(")[0]
                    case.expect(f"{name}()", "a result, or Rejected", str(error))
            for name, failure in failed:
                case.expect(f"scheduled {name}()", "a result, or Rejected", str(failure))

        scheduled = _ScheduledCommands()
        logger.addHandler(scheduled)
        try:
            trial.explore(run)
        finally:
            logger.removeHandler(scheduled)

    test_a_new_process_agrees = DeterminismChecks.test_det_1_replicas_agree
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

        tripwire = Tripwire(trial.directory())

        def run(case: Case) -> None:
            before = case.open()
            with closing(trial.subject.open(trial.directory())) as after:
                for chunk in case.chunks:
                    before.apply(chunk)
                    after.apply(chunk)
                case.history.append(f"the upgrade to {newest.__name__}")
                with closing(Reference(after, trial.directory())) as reference:
                    reference.evaluate(attrs.evolve(case.log[-1], data=b""))
                after.state()
            _expect_pure_converters(case, before.machine.machine, newest, tripwire)

        for old in earlier:
            of_old = copy.copy(trial)  # shares the findings
            of_old.workload = machine_workload(old)
            create = functools.partial(Application, old)
            of_old.subject = Subject(create, trial.subject.survives, of_old.workload)
            of_old.explore(run)

    @check("changed code gives recorded calls their results and changes")
    def test_recorded_results_stay(self, trial: Trial) -> None:
        """Run the calls of recorded histories again, and compare."""
        if not self.histories:
            not_bound("there are no histories")
        for path in self.histories:
            with trial.case() as case:
                for entry, expected, observed in changes(self.machine, path):
                    call = "the last state" if entry is None else _describe(entry.data)
                    case.history = [f"entry {entry.index}: {call}"] if entry else []
                    case.expect(f"{call.partition('(')[0]} in {path}", expected, observed)


def _expect_pure_converters(
    case: Case, old: Machine, newest: type[Machine], tripwire: Tripwire
) -> None:
    """Convert each value of a dict twice: until it is stored, every read converts it anew."""
    expected = "a result that depends on the argument alone"
    for name, field in old.fields.items():
        values = [*getattr(old, name).values()] if field.container is dict else []
        for version, cls in newest.versions.items():
            if version > old.version and (convert := cls.converters.get(name)):
                tripwire.found.clear()
                with tripwire:
                    pairs = [(convert(value), convert(value)) for value in values]
                for what, place in tripwire.found.items():
                    case.expect(f"{convert.__qualname__}()", expected, f"{place} uses {what}")
                for one, other in pairs:
                    if differ(one, other):
                        observed = f"{one!r}, then {other!r}"
                        case.expect(f"{convert.__qualname__}()", expected, observed)
                values = [one for one, _ in pairs]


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
    if not command:
        return "due timers"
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
