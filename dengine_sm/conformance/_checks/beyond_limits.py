"""Grows collections beyond the limits in the author's code, reloads them, and adds more (SNAP-2).

A full cache or history drops items in an order that a snapshot may not preserve. Such a mistake
shows only if the names are not sorted already, and if a reloaded replica has to drop some items.

To *reload* is to install a snapshot in a new machine, and also to restart a machine on disk. A
*growth* is a way to add items to one collection, with one command for each item.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import count

import attrs

from dengine_sm._adapters.simple.attributes import attributes_of
from dengine_sm._adapters.simple.boundary import authors_object
from dengine_sm.conformance._commands.messages import Field, fields_of
from dengine_sm.conformance._commands.variations import holding_text
from dengine_sm.conformance._harness.budgets import work_s
from dengine_sm.conformance._harness.fork_server import described
from dengine_sm.conformance._subject.divergence import run_on_replicas
from dengine_sm.conformance._subject.driver import Reads
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.large_states import PROBES, Growth, measure
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.size_limits import size_limits
from dengine_sm.conformance._subject.subject import key_reads, query_reads
from dengine_sm.conformance._subject.trial import Case, Trial

_Lengths = dict[str, int]
"""The greatest length that each collection among the machine's attributes was seen to have."""

_LEAST_ITEMS = 300
"""This module tests only larger limits. Those up to this size are left to `_search/`, which tries
the numbers in the author's code as counts of commands.
"""
_MOST_ITEMS = {"quick": 20_000, "standard": 120_000, "deep": 1_200_000}
_MOST_BYTES = {"quick": 20 << 20, "standard": 120 << 20, "deep": 500 << 20}
"""The size that a snapshot may reach in each profile. It bounds the memory that large items use."""
_UNTIMED_ITEMS = 12_000
"""The most items that are added before the first reload. A larger state grows in stages, with a
timed reload after each, to see whether there is time for the next stage.
"""
_MOST_FIELDS = 3
_MARGIN = 100
_CHUNK = 500
_SAMPLES = 200


def grow_beyond_limits(trial: Trial, growths: Sequence[Growth]) -> None:
    """Grow each collection past the limits in the author's code, and test a reload at that size.

    Any integer constant in that code may be a limit. Known limits that were not reached are
    reported as not tested.
    """
    code = trial.probes.code
    limits = size_limits(code)

    numbers = [_LEAST_ITEMS, *code.constants(), *(limit.items for limit in limits)]
    lengths: _Lengths = {}
    reached_sizes = []

    for growth in growths:
        most = _most_items(trial, growth)
        size = _MARGIN + max(number for number in numbers if type(number) is int and number <= most)
        reached_sizes.append(_grow(trial, _unsorted(trial, growth, size), size, lengths))

    if trial.findings:
        return

    for limit in (limit for limit in limits if limit.items > _LEAST_ITEMS):
        # A full collection may drop most of its items at once, and so may never be seen at its
        # limit. An eighth of the expected length therefore counts as evidence that it has grown.
        has_grown = (
            lengths.get(limit.attribute, limit.items) >= min([limit.items, *reached_sizes]) // 8
        )
        if not (growths and has_grown):
            trial.partly_tested(str(limit), "give Workload.grow or an example that adds such items")
        elif limit.items >= min(reached_sizes):
            trial.partly_tested(str(limit), _remedy(trial, limit.items))


def _most_items(trial: Trial, growth: Growth) -> int:
    _, probed_bytes = measure(trial, growth)
    fitting = _MOST_BYTES[trial.profile] * PROBES // max(probed_bytes, 1)
    return max(_LEAST_ITEMS, min(fitting, trial.if_fast(_MOST_ITEMS[trial.profile])))


def _remedy(trial: Trial, items: int) -> str:
    least = max(items, _MOST_ITEMS[trial.profile] + 1)
    profiles = [f"use the profile {name}" for name, most in _MOST_ITEMS.items() if most >= least]
    return ", or ".join([*profiles[:1], "lower it in a subclass"])


def _unsorted(trial: Trial, growth: Growth, size: int) -> Growth:
    """Return a growth that adds items in random order, or `growth` if the machine rejects that."""
    order = trial.rng.sample(range(size), size)

    def command(number: int, text: str) -> bytes:
        turn, offset = divmod(number, size)
        return growth.command(turn * size + order[offset], text)

    shuffled = attrs.evolve(growth, command=command)
    return shuffled if max(measure(trial, shuffled)) >= PROBES else growth


def _grow(trial: Trial, growth: Growth, size: int, lengths: _Lengths) -> int:
    """Add `size` items, reload, and compare the replicas while as many items are added again.

    A slow machine gets fewer items, since each of its commands may rewrite the whole collection.
    Return the number of items that were added before the last reload.
    """
    commands: list[bytes] = []
    with suppress(Exception):  # the format of a command may not hold such large numbers
        commands.extend(growth.command(number, "") for number in range(2 * size))

    size = len(commands) // 2
    budget_s = trial.effort(3, 20, 600)

    def run(case: Case, replicas: Replicas) -> None:
        nonlocal size
        for chunk in case.chunks:
            replicas.apply(chunk)

        size = _fill_and_reload(case, replicas, commands[:size], work_s() + budget_s)
        if size < len(commands) // 2:
            trial.note_reach("cut_log", size)

        until_s = work_s() + budget_s
        added = size
        for batch in _batches(size):
            added += _add(replicas, commands[added : added + batch], until_s)
            replicas.compare()
            if case.findings:  # a command may undo the difference, which a replay would then miss
                return
            _note_lengths(replicas.steady.machine, lengths)

            # Repeat some commands, because a command's result shows whether the machine still has
            # its item, even if no read does. The sample is taken from the recent commands, where it
            # is likely to include the few items that only one replica has dropped.
            recent = commands[:added][-20 * (added - size) :]
            replicas.propose(*recent[:: -len(recent) // _SAMPLES])

            is_late = work_s() > until_s and added > size * 1.05
            if case.findings or added >= 2 * size or is_late:
                break

        if added < 2 * size:
            trial.note_reach("cut_log", added)
        replicas.compare()

    def run_within_capacity(case: Case, replicas: Replicas) -> None:
        try:
            run(case, replicas)
        except Exception as exc:
            if case.clause:  # a reload has failed, or only a reloaded replica has raised
                raise

            observed, _ = described(exc)
            trial.warn(
                f"a state that grows towards {2 * size:,} items raises {observed}",
                "if yours can get that large, fix this error, or reject the items that do not fit",
            )

    if size:
        history = at_once([*growth.earlier, b""])  # later entries take the time of the last one
        run_on_replicas(trial, history, run_within_capacity, _item_reads(trial, growth, size))

    return size


def _fill_and_reload(
    case: Case, replicas: Replicas, commands: Sequence[bytes], until_s: float
) -> int:
    """Apply the commands in stages, with a reload after each; return how many were applied.

    Stop early at a finding, or if the next reload would probably end after `until_s`.
    """
    stages = [len(commands)]
    while stages[-1] > _UNTIMED_ITEMS:
        stages.append(stages[-1] // 2)

    added = 0
    for stage in reversed(stages):
        added += _add(replicas, commands[added:stage], until_s)
        # Try a snapshot before `renew` takes one. An error here loses no data, so `_grow` only
        # warns of it, whereas an error within `renew` fails the check.
        case.snapshot(replicas.steady)

        began_s = work_s()
        replicas.renew()
        # The next stage has twice the items, and a reload may take quadratic time.
        next_reload_s = 4 * (work_s() - began_s)
        if case.findings or work_s() + next_reload_s > until_s:
            break
    return added


def _note_lengths(machine: object, lengths: _Lengths) -> None:
    for name, value in attributes_of(authors_object(machine)).items():
        if isinstance(value, dict | list | set | deque):
            lengths[name] = max(lengths.get(name, 0), len(value))


def _batches(size: int) -> Iterator[int]:
    """Yield rising batch sizes, since one large batch would replace all items of a small cache."""
    return (min(10 * 3**turn, 1 + size // 4) for turn in count())


def _add(replicas: Replicas, commands: Sequence[bytes], until_s: float) -> int:
    """Apply commands in chunks, and return how many were applied.

    The first chunk is always applied. No later chunk begins once `work_s()` has passed `until_s`.
    """
    for start in range(0, len(commands), _CHUNK):
        if start and work_s() > until_s:
            return start
        replicas.propose(*commands[start : start + _CHUNK])
    return len(commands)


def _item_reads(trial: Trial, growth: Growth, size: int) -> Reads:
    """Return reads that ask for a few of the `size` added items, both old and recent ones.

    The reads are the workload's queries with an item's name in one field. If `growth` has keys, a
    `get` of each name is included too.
    """
    ages = {*range(1, size, 1 + size // 20), *(int(size ** (step / 20)) for step in range(20))}
    names = [name for age in sorted(ages) for name in growth.names(size - age)[:1]]

    fields = _naming_fields(trial, growth)
    queries = [holding_text(field, name) for field in fields for name in names]
    keys = [name.encode() for name in names] if growth.key else []
    return {**query_reads(queries), **key_reads(keys)}


def _naming_fields(trial: Trial, growth: Growth) -> list[Field]:
    """Return a few fields of the workload's queries in which an item can be looked up by its name.

    A field qualifies if the query answers differently for an added item and for an absent item.
    """
    fields = [field for query in trial.workload.queries for field in fields_of(query)]
    fields = [
        field for field in fields if field.form != "raw" and type(field.value) in (str, bytes, int)
    ]
    history = trial.with_settings(at_once([*growth.earlier, *growth.commands(1)]))
    naming = []

    with Case(trial, history) as case:  # other checks report a query that raises
        machine = case.open(applied=case.chunks).machine
        names = growth.names(0)[0], growth.names(1)[0]

        for field in fields:
            added, absent = query_reads(holding_text(field, name) for name in names).values()
            if added(machine) != absent(machine):
                naming.append(field)
    return naming[:_MOST_FIELDS]
