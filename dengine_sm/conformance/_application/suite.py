"""`MachineTests`: the kit for a `Machine` class, with commands drawn from its annotations."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from contextlib import closing
from operator import methodcaller
from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar

import attrs
import pytest
from hypothesis import strategies as st

from dengine_sm._base.codec import decode_any, encode
from dengine_sm.application import Application, Command, Machine, Operation
from dengine_sm.conformance._application.arguments import (
    Arguments,
    Strategies,
    check_strategies,
    parts_of,
)
from dengine_sm.conformance._application.history import changes
from dengine_sm.conformance._application.sequences import Search
from dengine_sm.conformance._clauses import ClauseChecks
from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.conformance._harness.findings import MACHINE_PROMISES, differ
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._stages import run_stages
from dengine_sm.conformance._subject.effect_log import EffectLog
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Case, Trial, check
from dengine_sm.conformance._suite import Fixtures
from dengine_sm.conformance.workload import Workload
from dengine_sm.contract import StateMachine


class MachineTests(Fixtures):
    """Finds commands, timers and converters of a `Machine` that fail, and changed behaviour.

    class TestInventory(MachineTests):
        machine = Inventory
        strategies = {"reserve.quantity": st.integers(1, 5)}  # optional
        histories = [Path("tests/may.history")]  # optional, see `dengine-sm record`

        def invariant_stock_is_not_negative(self, inventory):  # optional
            assert all(left >= 0 for left in inventory.stock.values())

    Three more tests check the machine's effects against DET-1, DET-2 and SNAP-2.

    By default, an argument is one of these:

    - a few small values of its annotation, so that calls use the same keys;
    - a one-word string literal in the method, such as `"admin"`;
    - one with which the method has succeeded before;
    - a string, `bytes`, integer, UUID or record that an earlier call has returned or stored, also
      as a part of a tuple, a container or a record. An integer beyond 1,000 or -1,000 needs a name
      such as `id` or `*_id`;
    - if the command refuses those, a stored `Decimal`, float or date, or a larger integer for a
      name such as `amount`, `number`, or `order` beside a field `orders`;
    - if the method has refused everything so far, a number, a duration or a length of text that the
      refusing code names, such as a minimum amount.

    If a command accepts a list, a set or a dict, it also gets that with further items, and a list
    with one item twice. A container that your own strategy has drawn stays as it is.

    An invariant runs on the initial state, after every call, and after time has passed and due
    timers have run. It fails if it raises, or returns a false value other than None. It may read
    fields and call queries, and its changes are discarded. A query may raise any exception.

    The profile `quick` runs 30 sequences of 30 steps, `standard` 200 of 50, and `deep` 3,000 of 80.
    Many continue an earlier sequence from a rare change of the state, and then take further steps.
    A step may first try its command with several arguments, and discard the changes. No task runs.
    A machine that sets no timer and does not read `now` gets few waits.

    Unless those sequences fail, the search then goes deep on a few rows, with up to 7,000 further
    tries (`standard`: 40,000, `deep`: 600,000). Their texts resemble each other: one contains
    another, differs in case or by a space, or joins two with a separator from your code. Their
    numbers are often next to a stored one or to a constant, and their dates at the end of a month.
    Some repeat a command more often than a constant of up to 130 says. A failure there counts only
    if a real sequence shows it too.

    In a failure, `wait 1 hour` advances the clock and runs each timer at its due time. Half of the
    waits are outages, after which the timers run late, and so is the rest of a wait after 8 due
    times (`standard`: 40, `deep`: 100). The history then says that the node is down. The seed does
    not fix `self.random` or other random sources, so a failure that depends on them may shrink
    less.

    The reports name the checks `COMMANDS`, `INVARIANTS`, `UPGRADE` and `HISTORIES`. They also list
    the methods that never succeeded, in JSON and JUnit XML as `never_succeeded`; calls by timers
    and refused tries are not counted there. A pass names the lines that never ran.
    """

    machine: ClassVar[type[Machine]]
    histories: ClassVar[Sequence[Path]] = ()
    """Files that `dengine-sm record` wrote: the results and changes of their calls must stay."""
    strategies: ClassVar[Strategies] = MappingProxyType({})
    """Hypothesis strategies that replace the default arguments.

    A key is a type, `"method.argument"`, or `"method"` for a dict of all its keyword arguments.
    The strategy of a type also applies inside records and containers, and that of an argument
    overrides it. A method's dict may leave out arguments with defaults. An unknown method or
    argument raises `TypeError` when the test class is defined.
    """

    def __init_subclass__(cls) -> None:
        """Check the subclass's `strategies`, and derive its workload from its `machine`."""
        super().__init_subclass__()
        check_strategies(cls.__qualname__, cls.machine, cls.strategies)
        cls.workload = machine_workload(cls.machine, cls.strategies)

    @pytest.fixture
    def open_state_machine(self) -> Callable[[Path], StateMachine]:
        """Return a function that constructs the `Application` that runs `machine`."""
        return functools.partial(Application, self.machine)

    @check(MACHINE_PROMISES["COMMANDS"])
    def test_commands_do_not_fail(self, trial: Trial) -> None:
        """Make random calls, look for other exceptions, and note what never succeeded."""
        search = Search(trial, self.machine, self.strategies)
        search.run()
        trial.properties.append(("exercised", search.tally.summary()))
        if never_succeeded := search.never_succeeded():
            trial.properties.append(("never_succeeded", never_succeeded))

    @check(MACHINE_PROMISES["INVARIANTS"])
    def test_invariants_hold(self, trial: Trial) -> None:
        """Make random calls; after each, pass the machine to the methods named `invariant_*`."""
        members = {name: getattr(self, name) for name in dir(self) if name.startswith("invariant_")}
        invariants = {name: member for name, member in members.items() if callable(member)}
        if not invariants:
            not_bound("there are no invariants")
        Search(trial, self.machine, self.strategies, invariants).run()

    test_a_new_process_agrees = ClauseChecks.test_det_1_replicas_agree
    test_applying_looks_at_the_log_alone = ClauseChecks.test_det_2_applying_looks_at_the_log_alone
    test_a_snapshot_and_the_rest_give_the_whole = (
        ClauseChecks.test_snap_2_a_snapshot_and_the_rest_give_the_whole
    )

    @check(MACHINE_PROMISES["UPGRADE"])
    def test_an_upgrade_converts_the_state(self, trial: Trial) -> None:
        """Run commands of each earlier version, go to the newest one, and read every field."""
        if len(self.machine.versions) == 1:
            not_bound("there is one version")
        stage = functools.partial(_upgrade_each_version, self, trial)
        run_stages(trial, "UPGRADE", upgrade_each_version=stage)

    @check(MACHINE_PROMISES["HISTORIES"])
    def test_recorded_results_stay(self, trial: Trial) -> None:
        """Run the calls of recorded histories again, and compare with the recorded outcomes."""
        if not self.histories:
            not_bound("there are no histories")
        stage = functools.partial(_replay_recorded_calls, self, trial)
        run_stages(trial, "HISTORIES", replay_recorded_calls=stage)


def _upgrade_each_version(tests: MachineTests, trial: Trial) -> None:
    *earlier, newest = tests.machine.versions.values()
    detector = NondeterminismDetector(trial.directory())

    def run(case: Case) -> None:
        before = case.open()
        with closing(trial.subject.open(trial.directory())) as after:
            for chunk in case.chunks:
                before.apply(chunk)
                after.apply(chunk)
            case.history.append(f"the upgrade to {newest.__name__}")
            with closing(EffectLog(after, trial.directory())) as reference:
                reference.evaluate(attrs.evolve(case.log[-1], data=b""))
            after.state()
        _expect_pure_converters(case, before.machine.machine, newest, detector)

    for old in earlier:
        old_trial = copy.copy(trial)  # shares the findings
        old_trial.workload = machine_workload(old, tests.strategies)
        create = functools.partial(Application, old)
        old_trial.subject = Subject(create, trial.subject.survives, old_trial.workload)
        with trial.probes.inserted():
            old_trial.explore(run)


def _replay_recorded_calls(tests: MachineTests, trial: Trial) -> None:
    for path in tests.histories:
        with trial.case() as case, trial.probes.inserted():
            for entry, expected, observed in changes(tests.machine, path):
                call = "the last state" if entry is None else _describe(entry.data)
                case.history = [f"entry {entry.index}: {call}"] if entry else []
                case.expect(f"{call.partition('(')[0]} in {path}", expected, observed)


def _expect_pure_converters(
    case: Case, old: Machine, newest: type[Machine], detector: NondeterminismDetector
) -> None:
    """Note a finding for each converter whose result does not depend on its argument alone.

    Each value in the dicts of `old` is converted twice, while `detector` watches for sources of
    nondeterminism such as the clock. A converter must be pure, because every read converts an old
    value again until the new value is stored.
    """
    expected = "a result that depends on the argument alone"
    for name, field in old.fields.items():
        values = [*getattr(old, name).values()] if field.has_keys else []
        for version, cls in newest.versions.items():
            if version > old.version and (convert := cls.converters.get(name)):
                detector.found.clear()
                with detector:
                    pairs = [(convert(value), convert(value)) for value in values]

                for what, place in detector.found.items():
                    case.expect(f"{convert.__qualname__}()", expected, f"{place} uses {what}")

                for first, second in pairs:
                    if differ(first, second):
                        observed = f"{first!r}, then {second!r}"
                        case.expect(f"{convert.__qualname__}()", expected, observed)

                values = [converted for converted, _ in pairs]


def machine_workload(machine: type[Machine], given: Strategies = MappingProxyType({})) -> Workload:
    """Return a workload that draws the commands of a `Machine` class, and reads its fields."""
    calls = [
        st.builds(functools.partial(_call, call), *parts_of(call, given))
        for call in machine.operations.values()
        if isinstance(call, Command)
    ]
    others = st.sampled_from([b"", b"malformed", encode([machine.version + 1, "unknown", []])])
    reads = {name: methodcaller("get", name.encode()) for name in machine.fields}
    commands = st.one_of(*calls * 4, others)
    return Workload(machine.__qualname__, commands, reads, describe=_describe)


def _call(call: Operation[Any, Any, Any], *parts: Arguments) -> bytes:
    # The user's strategies may draw arguments that an earlier version of the method does not have.
    known = {name: part[name] for part in parts for name in part if name in call.arguments}
    return call.to_bytes((), known)


def _describe(command: bytes) -> str:
    if not command:
        return "due timers"
    try:
        call = decode_any(command)
        match call:
            case [int(), str(name), list(arguments), *_]:
                return f"{name}({', '.join(map(repr, arguments))})"
        return repr(call)
    except ValueError:
        return repr(command)
