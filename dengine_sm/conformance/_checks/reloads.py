"""Searches for a rare state that a snapshot or a restart does not preserve (SNAP-2).

After each chunk of short histories, a machine is reloaded from a snapshot or by a restart, and its
Python objects are compared with those of the reloaded copy. A difference is no finding, because a
correct `save` may sort. It marks a state that is worth probing with commands, and only a different
answer fails.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from functools import partial
from itertools import cycle, islice

from dengine_sm.conformance._subject.divergence import run_on_replicas
from dengine_sm.conformance._subject.example_commands import Chunks, in_chunks_of
from dengine_sm.conformance._subject.objects import changed, objects_of
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.shared_histories import NamePool
from dengine_sm.conformance._subject.subject import query_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.entries import EntryBlock

_States = dict[frozenset[tuple[str, int]], list[Chunks]]
"""Histories, grouped by how the machine's Python objects change when it is saved and loaded after
the history. A key is a set of pairs: the path of an attribute that has changed, and the rough
number of its changes.
"""


def reload_and_probe(trial: Trial) -> None:
    """Search for a rare state in which a machine answers differently after it is saved and loaded.

    Many states are reloaded, and grouped by how the reload has changed their Python objects.
    Further commands then run on the original and the reloaded machine, and the answers are
    compared. Each group gets equally many runs, so that rare changes are tried as often as common
    ones.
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
