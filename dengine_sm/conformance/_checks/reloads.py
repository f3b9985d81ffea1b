"""Searches for a rare state that a snapshot or a restart does not preserve (SNAP-2).

After each chunk of short histories, a machine is reloaded from a snapshot or by a restart, and its
Python objects are compared with those of the reloaded copy. A difference is no finding, because a
correct `save` may sort. It marks a state that is worth probing with commands, and only a different
answer fails.

A lost order or another rounding of a sum often shows only later, for example when the oldest item
has expired and a younger one has not. So some of the probed states have items of all ages.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import compress, cycle, islice
from random import Random

from dengine_sm.conformance._commands.variations import with_any_texts
from dengine_sm.conformance._harness.budgets import work_s
from dengine_sm.conformance._subject.divergence import run_on_replicas
from dengine_sm.conformance._subject.example_commands import Chunks, at_once, in_chunks_of
from dengine_sm.conformance._subject.objects import changed, objects_of
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.rounds import Round, Rounds
from dengine_sm.conformance._subject.shared_histories import NamePool
from dengine_sm.conformance._subject.subject import query_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.entries import EntryBlock

_States = dict[frozenset[tuple[str, int]], list[Chunks]]
"""Histories, grouped by how the machine's Python objects change when it is saved and loaded after
the history. A key is a set of pairs: the path of an attribute that has changed, and the rough
number of its changes.
"""
_AGES_MS = [2**power for power in range(3, 33)]
"""The ages of the items at a reload. Whatever a machine's TTL is, one age is at least half of it,
and yet less than it.
"""
_FLOAT_OR_ITEMS = re.compile(r"-?\d+\.|of type (\w*dict|list|deque|set)", re.IGNORECASE)
"""Matches a value of `objects_of` that is a float, or a collection that may be empty just now."""
_CHANCE_OF_RELOAD = 0.15
"""The chance of a further reload at each age. Two orders of adding often give the same sum."""
_SCOUTS = 5
"""The number of histories with items of all ages that run even if no reload changes an object."""


def reload_and_probe(trial: Trial) -> None:
    """Search for a rare state in which a machine answers differently after it is saved and loaded.

    Many states are reloaded, and grouped by how the reload has changed their Python objects.
    Further commands then run on the original and the reloaded machine, and the answers are
    compared. Each group gets equally many runs, so that rare changes are tried as often as common
    ones. A machine with a collection or a float also gets states with items of all ages.
    """
    states: _States = defaultdict(list)
    changing: set[int] = set()
    pool = None if trial.is_key_value else NamePool(trial)
    for _ in range(trial.if_fast(trial.effort(10, 80, 1500))):
        chunks = trial.mixed(*trial.rng.choices((2, 8, 16, 32), k=12))
        run_on_replicas(trial, chunks, partial(_reload_each, chunks, states))
        for size in 8, 16, 24:
            if pool:
                chunks = in_chunks_of(size, pool.commands(4 * size))
                run = partial(_reload_each, chunks, defaultdict(list))
                run_on_replicas(trial, chunks, run, query_reads(pool.queries))

    # Even if no reload has changed a Python object, some states get further commands, because a
    # change inside a native object would not have been seen.
    count = trial.effort(12, 100, 2000) * (8 if any(states) else 1)
    for histories in islice(cycle(states.values()), trial.if_fast(count)):
        run_on_replicas(trial, trial.rng.choice(histories), partial(_probe, changing))

    if pool and not trial.findings and _may_lose_order(trial):
        _AllAges(trial, has_changed=any(states)).probe()


def _reload_each(chunks: Chunks, states: _States, case: Case, replicas: Replicas) -> None:
    # The log may begin with a chunk of settings.
    for count, chunk in enumerate(case.chunks, len(chunks) - len(case.chunks) + 1):
        replicas.apply(chunk)
        replicas.compare()
        replicas.renew()
        if case.findings:
            return

        original, *copies = (
            objects_of(replica.machine) for replica in (replicas.steady, *replicas.others.values())
        )
        counts = Counter(
            re.sub(r"\[.*?]", "[]", path) for copy in copies for path in changed(original, copy)
        )
        differences = frozenset((path, number.bit_length()) for path, number in counts.items())
        states[differences].append(chunks[: max(count, 1)])


def _probe(changing: set[int], case: Case, replicas: Replicas) -> None:
    """Build a state, reload the replicas, and compare their answers to further commands.

    `changing` remembers, across calls, which kinds of command were seen to change the state, as
    indexes into `trial.kinds`. The other kinds run first, while the state is still as it was
    loaded.
    """
    rng = case.trial.rng
    kinds = case.trial.kinds
    replicas.apply(EntryBlock.of(case.log))
    replicas.renew()
    # Kinds of command that are not known to change the state come first, so that they all run on
    # exactly the state that was reloaded.
    before = objects_of(replicas.steady.machine)
    for kind in rng.sample(range(len(kinds)), min(len(kinds), 12)):
        if kind not in changing:
            replicas.propose(*kinds[kind][:100])
            if objects_of(replicas.steady.machine) != before:
                changing.add(kind)
                break

    for chunk in case.trial.mixed(1, 3, 8, 24):
        if wait_ms := chunk[0][1]:
            replicas.wait(wait_ms)
        replicas.propose(*(command for command, _ in chunk))
        replicas.compare()


def _may_lose_order(trial: Trial) -> bool:
    """Tell whether the machine has a collection or a float among its Python objects."""
    with Case(trial, trial.with_settings(in_chunks_of(100, trial.single_commands))) as case:
        objects = objects_of(case.open(applied=case.chunks).machine)
        return any("[" in path or _FLOAT_OR_ITEMS.match(value) for path, value in objects.items())
    return False  # the machine has raised, which other checks report


class _AllAges:
    """Reloads states with items of all ages, and uses each item again when its age has doubled.

    The oldest item has just expired by then, unless the reload has put a younger one before it. The
    newest items are used first, so a wrong eviction shows too.
    """

    def __init__(self, trial: Trial, *, has_changed: bool) -> None:
        self._trial = trial
        self._has_changed = has_changed
        self._rng = Random(trial.seed)  # noqa: S311 - no secret
        self._rounds = Rounds(trial, self._rng)
        self._reads: dict[str, Callable[[object], object]] = {}
        """The queries for the items in use. Asking for all items each time would be slow."""

    def probe(self) -> None:
        """Run a few histories, and many more once a reload has changed a Python object."""
        trial = self._trial
        until_s = work_s() + trial.effort(6, 40, 600)
        for number in range(trial.if_fast(trial.effort(24, 120, 2000))):
            if work_s() < until_s and (self._has_changed or number < _SCOUTS):
                run = partial(self._run, self._rounds.of_history(number))
                run_on_replicas(trial, at_once([b""]), run, self._reads)

    def _run(self, rounds: Iterator[Round], case: Case, replicas: Replicas) -> None:
        rng = self._rng
        examples = self._rounds.examples
        chances = [rng.uniform(0.3, 1) for _ in examples]
        scale = rng.uniform(1, 2)

        def add_round() -> Round:
            values = next(rounds)
            chosen = compress(examples, [rng.random() < chance for chance in chances])
            replicas.propose(b"", *(with_any_texts(example, values.get) for example in chosen))
            return values

        replicas.apply(EntryBlock.of(case.log))
        by_age = {}
        for age_ms in reversed(_AGES_MS):
            # Only one of two rounds is used again, because a use may make an item young again.
            by_age[age_ms] = rng.choice([add_round(), add_round()])
            replicas.wait(round(scale * age_ms / 2))
            if age_ms == _AGES_MS[0] or rng.random() < _CHANCE_OF_RELOAD:
                self._reload(replicas)
            if case.findings:
                return

        for age_ms in _AGES_MS if self._has_changed else ():
            replicas.wait(round(scale * age_ms / 2))
            add_round()
            self._use(by_age[age_ms], case, replicas)
            if not case.findings and rng.random() < _CHANCE_OF_RELOAD:
                self._reload(replicas)
            if case.findings:
                return

    def _reload(self, replicas: Replicas) -> None:
        replicas.renew()
        if not self._has_changed:
            original = objects_of(replicas.steady.machine)
            copies = (objects_of(other.machine) for other in replicas.others.values())
            self._has_changed = any(copy != original for copy in copies)

    def _use(self, values: Round, case: Case, replicas: Replicas) -> None:
        queries = self._trial.workload.queries[:6]
        self._reads.clear()
        self._reads.update(query_reads(with_any_texts(query, values.get) for query in queries))
        replicas.compare()
        if case.findings:  # a command may undo the difference, which a replay would then miss
            return

        commands = [with_any_texts(example, values.get) for example in self._rounds.examples]
        self._rng.shuffle(commands)
        replicas.propose(*commands)
        replicas.compare()
