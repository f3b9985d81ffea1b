"""The table of stages: which tests each kind of subject gets, for each clause.

A check runs its clause's stages in the order of the table, until one has a finding. A stage that
needs an optional method or declaration does nothing, or skips the check, if the machine lacks it.
`tests/conformance/matrix.py` prints the table for one kind, and switches single stages off.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial, wraps
from typing import Any

import attrs

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm.conformance._checks import (
    apply,
    busy_snapshots,
    crash,
    determinism,
    each_command,
    forked_snapshots,
    gauges,
    hash_seeds,
    hostile_commands,
    idle_readers,
    isolation,
    optional_methods,
    queries,
    read,
    reloads,
    size_checks,
    small_methods,
    snapshot,
    start,
    trial_installs,
    upgrades,
)
from dengine_sm.conformance._engine import (
    faults,
    long_views,
    operations,
    past,
    races,
    shared_readers,
)
from dengine_sm.conformance._faults import damage
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._life import twin
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import Survives
from dengine_sm.storage._model import ModelledEngine


class Kind(enum.Flag):
    """A subject has one kind of machine, and is an `ENGINE` too if it has a storage engine."""

    ENGINE = enum.auto()
    BUILT_IN = enum.auto()  # `KeyValueStateMachine` itself, on the engine under test
    KEY_VALUE = enum.auto()  # any other machine that takes the commands of `dengine_sm.kv`
    FOUR_METHODS = enum.auto()
    TWENTY_METHODS = enum.auto()
    MACHINE = enum.auto()  # a `Machine`, or another machine that logs the effects of its commands


ENGINE, BUILT_IN, KEY_VALUE, FOUR_METHODS, TWENTY_METHODS, MACHINE = Kind
ALL = ~Kind(0)
CUSTOM = FOUR_METHODS | TWENTY_METHODS
OWN_APPLY = KEY_VALUE | CUSTOM
"""The kinds in which the author's code applies the entries, and may write the snapshots."""


@attrs.frozen
class Stage:
    """A part of a clause's check, which a subject gets if it has one of `kinds`."""

    clause: str
    run: Callable[[Trial], object] | str
    """The stage's function, or the name under which a higher layer passes it to `stages_for`."""
    kinds: Kind = ALL
    only_if: Callable[[Trial], bool] | None = None


def _on_engine(run: Callable[[Trial, ModelledEngine], None]) -> Callable[[Trial], None]:
    return wraps(run)(lambda trial: operations.run_on_engine(trial, run))


def _explored(run: Callable[[Case], None]) -> Callable[[Trial], None]:
    return wraps(run)(lambda trial: trial.explore(run))


def _sampled(run: Callable[[Case], None], entries: int) -> Callable[[Trial], None]:
    return wraps(run)(lambda trial: trial.attempt(run, trial.sample(entries)))


def _has_no_engine(trial: Trial) -> bool:
    return not trial.has_engine


def _is_in_memory(trial: Trial) -> bool:
    return not trial.subject.is_durable


@attrs.frozen
class NotBound:
    """Stands in place of a stage's function, and skips the check with a reason."""

    reason: str

    def __call__(self, _: Trial) -> None:
        not_bound(self.reason)


_KILL = Survives.KILL
_POWER_LOSS = Survives.POWER_LOSS
_NOT_KEPT = NotBound("the machine keeps no state across a restart; see `survives`")
_LOGS_EFFECTS = NotBound("the machine logs effects; a backend's own run tests its engine")

NEEDS = dict.fromkeys(["APPLY-3", "CRASH-1", "CRASH-2", "CRASH-4", "READ-4", "SHARE-1"], _KILL)
"""The clauses that apply only if the machine's state survives at least some event."""
NEEDS["CRASH-3"] = _POWER_LOSS

STAGES = [
    # Before the first check, `_search/first_pass.py` tests short histories against all clauses.
    Stage("FIRST", "engine_scenarios", ENGINE),
    Stage("FIRST", "examples", OWN_APPLY | BUILT_IN),
    Stage("FIRST", "many_items", CUSTOM),
    Stage("FIRST", "malformed", CUSTOM),
    Stage("FIRST", "spellings", CUSTOM),
    Stage("FIRST", "chains", CUSTOM),
    Stage("SEARCH", "guided", CUSTOM),
    # The library saves a class with four methods only between two chunks, so it needs no faults.
    Stage("SEARCH", "faults", TWENTY_METHODS),
    Stage("START-1", start.construct),
    Stage("START-2", start.restart_many_times),
    Stage("START-2", isolation.machines, OWN_APPLY | MACHINE),
    Stage("START-2", isolation.engines, ENGINE),
    Stage("START-2", faults.leak_views, ENGINE),
    Stage("START-3", start.call_while_stopped),
    Stage("APPLY-1", _explored(apply.compare_indices)),
    Stage("APPLY-2", apply.keep_the_books),
    Stage("APPLY-2", apply.read_between_two_ids),
    Stage("APPLY-3", apply.fail_a_chunk),
    Stage("APPLY-4", _on_engine(operations.many_writes), ENGINE),
    Stage("APPLY-4", _on_engine(operations.large_writes), ENGINE),
    Stage("APPLY-4", _on_engine(operations.large_values), ENGINE),
    Stage("APPLY-4", past.change_old_rows, ENGINE),
    Stage("APPLY-4", past.overwrite_few_rows, ENGINE),
    Stage("APPLY-4", _explored(apply.compare_chunks)),
    Stage("APPLY-4", size_checks.cut_a_long_log),
    Stage("APPLY-5", apply.damage_commands),
    Stage("APPLY-5", hostile_commands.attack_at_once, KEY_VALUE | MACHINE),
    Stage("APPLY-5", hostile_commands.attack_each_field, CUSTOM),
    Stage("APPLY-5", hostile_commands.attack_within_chunks, CUSTOM),
    Stage("APPLY-5", hostile_commands.look_for_traces, CUSTOM),
    Stage("CRASH-1", partial(crash.crash_after_each_ending, fault=_KILL, flushes=[False])),
    Stage("CRASH-1", faults.kill_during_writes, ENGINE),
    Stage("CRASH-1", faults.kill_in_a_long_history, ENGINE),
    Stage("CRASH-1", crash.kill_in_a_short_log),
    Stage("CRASH-1", crash.kill_in_a_long_log, OWN_APPLY | MACHINE, _has_no_engine),
    Stage("CRASH-1", crash.kill_at_random),
    Stage("CRASH-2", crash.kill_after_each_flush),
    Stage("CRASH-2", partial(crash.crash_after_each_ending, fault=_KILL, flushes=[True])),
    Stage("CRASH-2", partial(crash.crash_after_overlaps, fault=_KILL)),
    Stage("CRASH-2", size_checks.kill_after_many_chunks),
    Stage("CRASH-2", size_checks.kill_after_odd_texts, CUSTOM),
    Stage("CRASH-3", partial(crash.crash_after_each_ending, fault=_POWER_LOSS)),
    Stage("CRASH-3", crash.fail_power_at_each_sync),
    Stage("CRASH-3", crash.fail_power_in_a_large_state, OWN_APPLY | MACHINE),
    Stage("CRASH-3", crash.fail_power_in_a_long_history, OWN_APPLY | BUILT_IN),
    Stage("CRASH-3", partial(crash.crash_after_overlaps, fault=_POWER_LOSS)),
    Stage("CRASH-4", faults.failing_writes, ENGINE),
    Stage("CRASH-4", crash.fill_disks),
    Stage("SNAP-1", _on_engine(past.each_write_beside_a_view), ENGINE),
    Stage("SNAP-1", _on_engine(operations.old_views), ENGINE),
    Stage("SNAP-1", _sampled(small_methods.expect_snapshot_metadata, 50)),
    Stage("SNAP-1", _explored(snapshot.apply_meanwhile)),
    Stage("SNAP-1", forked_snapshots.check_declaration, FOUR_METHODS | KEY_VALUE),
    Stage("SNAP-1", each_command.snapshot_before_each_command, TWENTY_METHODS | KEY_VALUE),
    Stage("SNAP-1", snapshot.apply_beside_a_large_state),
    Stage("SNAP-1", busy_snapshots.snapshot_under_load, OWN_APPLY),
    Stage("SNAP-2", _explored(snapshot.install_and_go_on)),
    Stage("SNAP-2", reloads.reload_and_probe, OWN_APPLY),
    Stage("SNAP-2", upgrades.check_readable_formats),
    Stage("SNAP-2", _sampled(small_methods.expect_reset, 40)),
    Stage("SNAP-2", size_checks.renew_a_large_state, OWN_APPLY | MACHINE),
    Stage("SNAP-2", size_checks.renew_other_collections, CUSTOM),
    Stage("SNAP-2", size_checks.renew_beyond_limits, OWN_APPLY),
    Stage("SNAP-2", trial_installs.try_short_histories, OWN_APPLY),
    Stage("SNAP-2", snapshot.expire_after_an_install, BUILT_IN | KEY_VALUE),
    Stage("SNAP-3", _explored(snapshot.compare_with_memory_engine), BUILT_IN | KEY_VALUE),
    Stage("SNAP-3", snapshot.compare_replicas, CUSTOM | MACHINE),
    Stage("SNAP-4", _NOT_KEPT, ALL, _is_in_memory),
    Stage("SNAP-4", snapshot.measure_memory, OWN_APPLY | BUILT_IN),
    Stage("SNAP-4", _LOGS_EFFECTS, MACHINE),
    Stage("SNAP-4", faults.scan_in_bounded_memory, ENGINE),
    Stage("SNAP-5", snapshot.fail_snapshots),
    Stage("READ-1", _on_engine(operations.other_threads), ENGINE),
    Stage("READ-1", _on_engine(races.paused_reads), ENGINE),
    Stage("READ-1", _on_engine(races.paused_writes), ENGINE),
    Stage("READ-1", _on_engine(races.paused_flushes), ENGINE),
    Stage("READ-1", _on_engine(operations.concurrent_writes), ENGINE),
    Stage("READ-1", read.read_from_threads),
    Stage("READ-1", idle_readers.files_stay_small),
    Stage("READ-2", _on_engine(operations.ranges), ENGINE),
    Stage("READ-2", _on_engine(long_views.held_views), ENGINE),
    Stage("READ-2", optional_methods.several_keys, OWN_APPLY | MACHINE, read.has_get_many),
    Stage("READ-2", read.scan_from_threads),
    Stage("READ-2", read.scan_random_ranges, ALL, read.has_scan),
    Stage("READ-2", read.scan_around_its_keys, OWN_APPLY | MACHINE, read.has_scan),
    Stage("READ-3", _on_engine(operations.edges), ENGINE),
    Stage("READ-3", read.put_odd_rows, BUILT_IN | KEY_VALUE),
    Stage("READ-3", read.get_odd_keys, CUSTOM),
    Stage("READ-3", NotBound("the machine is not key-value"), MACHINE, _has_no_engine),
    Stage("READ-4", faults.fail_reads, ENGINE),
    Stage("READ-4", damage.damage_files),
    Stage("READ-5", read.ask_queries),
    Stage("READ-5", queries.warn_of_clocks),
    Stage("READ-5", partial(queries.attack, kind="query")),
    Stage("READ-5", read.query_from_threads),
    Stage("READ-6", gauges.check_gauges),
    Stage("SHARE-1", shared_readers.shared_readers, ENGINE),
    Stage("SHARE-1", NotBound(shared_readers.NOT_SHARED), ALL, _has_no_engine),
    Stage("DET-1", twin.live_beside_a_twin, OWN_APPLY | BUILT_IN),
    Stage("DET-1", hash_seeds.vary_the_hash_seed, OWN_APPLY),
    # A real node would run the commands of a `Machine` again, with their timers.
    Stage("DET-1", determinism.replay_elsewhere, MACHINE),
    Stage("DET-2", determinism.watch_while_applying),
    Stage("DET-3", determinism.wake_on_deadline, FOUR_METHODS | KEY_VALUE),
    Stage("DET-3", determinism.expire_keys, BUILT_IN | KEY_VALUE),
    Stage("DET-3", determinism.keep_deadlines, CUSTOM),
    Stage("DET-3", NotBound(determinism.NO_DEADLINES), MACHINE),
    # `MachineTests` has these checks, and of those above only DET-1, DET-2 and SNAP-2.
    Stage("COMMANDS", "random_sequences", MACHINE),
    Stage("COMMANDS", "small_worlds", MACHINE),
    Stage("INVARIANTS", "random_sequences", MACHINE),
    Stage("INVARIANTS", "small_worlds", MACHINE),
    Stage("UPGRADE", "upgrade_each_version", MACHINE),
    Stage("HISTORIES", "replay_recorded_calls", MACHINE),
]


def kinds_of(trial: Trial) -> Kind:
    """Return the kinds of a trial's subject."""
    if trial.unstarted is None:  # the constructor raises, which any stage of a machine reports
        return ~ENGINE

    if trial.logs_effects:
        kind = MACHINE
    elif trial.is_key_value:
        kind = BUILT_IN if trial.is_only_an_engine else KEY_VALUE
    else:
        kind = FOUR_METHODS if isinstance(trial.unstarted, Adapter) else TWENTY_METHODS
    return kind | ENGINE if trial.has_engine else kind


def stages_for(
    trial: Trial, clause: str, **named: Callable[[], Any]
) -> Iterator[Callable[[], Any]]:
    """Yield the stages of a clause that the trial's subject gets, each ready to be called."""
    for stage in STAGES:
        is_for_subject = stage.clause == clause and stage.kinds & kinds_of(trial)
        if is_for_subject and (stage.only_if is None or stage.only_if(trial)):
            yield named[stage.run] if isinstance(stage.run, str) else partial(stage.run, trial)


def run_stages(trial: Trial, clause: str, **named: Callable[[], None]) -> None:
    """Run the stages of a clause until one has a finding.

    A stage that returns a context manager works in the background, while the later stages run.
    """
    with ExitStack() as background:
        for stage in stages_for(trial, clause, **named):
            if isinstance(work := stage(), AbstractContextManager):
                background.enter_context(work)
            if trial.findings:
                return
