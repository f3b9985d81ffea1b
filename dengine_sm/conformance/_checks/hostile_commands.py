"""Applies hostile commands, and finds what rejected commands leave in memory (APPLY-5).

A *mutant* is a variant of a command with a hostile value in one field. Truncated commands and the
inputs in `FIXED` are applied in the same way.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import chain

from dengine_sm.conformance._commands.messages import fields_of, has_more_fields
from dengine_sm.conformance._commands.mutations import (
    FIXED,
    ODD_KEYS,
    mutants_of,
    truncations,
    with_odd_texts,
)
from dengine_sm.conformance._commands.times import DAY_MS
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.divergence import run_on_replicas
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.subject import key_reads
from dengine_sm.conformance._subject.trial import Case, Trial

_ODD_READS = key_reads(ODD_KEYS)
_FOLLOWING = 14
"""The number of ordinary commands that follow a hostile command, to reveal what it has left in the
state.
"""


def attack_each_field(trial: Trial) -> None:
    """Apply variants of the workload's commands that each have a hostile value in one field.

    Hostile values are wrong types, huge numbers and the like. The commands that preceded the
    original command run first, so that a variant is not rejected merely for lack of state.
    """
    examples = [example for example in trial.examples if example.field.form != "raw"]
    if len(examples) > (most := trial.effort(200, 1000, 100_000)):
        what = f"hostile values in {len(examples) - most} of {len(examples)} fields"
        trial.partly_tested(what, "use a longer profile")

    for command in filter(has_more_fields, trial.given_examples):
        what = f"hostile values in the last or deepest fields of {trial.describe(command)}"
        trial.partly_tested(what, "give examples with extreme values there")

    examples = examples[:most]
    # Raw fields are all taken, because each has only a few mutants.
    examples += [example for example in trial.examples if example.field.form == "raw"]

    queue = deque(
        (example.earlier, example.command, deque(mutants_of(example.field))) for example in examples
    )
    commands = {example.command: example.earlier for example in examples}
    queue += [
        (earlier, command, deque(truncations(command))) for command, earlier in commands.items()
    ]
    queue.appendleft((trial.commands[:8], trial.commands[0], deque(FIXED)))
    _take_turns(trial, queue)

    texts = [
        (example.earlier, example.command, deque(with_odd_texts(example.field)))
        for example in examples
    ]
    _take_turns(trial, deque(turn for turn in texts if turn[2]))


def _take_turns(trial: Trial, queue: deque[tuple[Sequence[bytes], bytes, deque[bytes]]]) -> None:
    # A run applies the mutants of one field, and ends at the first that is accepted. The fields
    # take turns, because a field that accepts anything would otherwise use up all runs.
    for _ in range(trial.if_fast(trial.effort(100, 2000, 100_000))):
        if trial.findings or not queue:
            break
        earlier, original, mutants = turn = queue.popleft()
        run_on_replicas(trial, at_once(earlier), partial(_attack, original, mutants), _ODD_READS)
        if mutants:
            queue.append(turn)

    # When the runs are used up, the remaining mutants of each field are applied in one chunk, so
    # that each field still gets each hostile value.
    for earlier, _, mutants in queue:
        _renew_after_rejections(trial, [earlier, [mutant for mutant in mutants for _ in "12"]], 0)


def _attack(original: bytes, mutants: deque[bytes], case: Case, replicas: Replicas) -> None:
    """Apply hostile variants of a command, and check that replicas still agree afterwards.

    The variants are removed from `mutants` as they are applied. That stops at a finding, or at the
    first accepted variant, because later variants could overwrite what it has stored. The replicas
    are then restarted or rebuilt from a snapshot, and are compared under ordinary commands.
    """
    for chunk in case.chunks:
        replicas.apply(chunk)

    following = case.trial.rng.choices(case.trial.commands, k=_FOLLOWING)
    state = replicas.state()
    while mutants and not case.findings:
        mutant = mutants.popleft()
        is_still = replicas.is_still()
        (result,) = replicas.propose(mutant)
        before = state
        state = replicas.state()
        if result.succeeded:
            replicas.propose(mutant)  # a sum may overflow only when the value is added twice
            following.append(original)
            break

        if is_still:
            sides = Sides("before the entry", "after it")
            case.expect_same("state after a rejected entry", before, state, sides)
    else:
        # The original command is the most likely to reveal what its rejected mutants have left.
        following.insert(0, original)

    replicas.renew()
    for wait_ms, commands in ((1, following[:1]), (0, following[1:8]), (DAY_MS, following[8:])):
        if wait_ms:
            replicas.wait(wait_ms)
        replicas.propose(*commands)
        replicas.compare()


def attack_within_chunks(trial: Trial) -> None:
    """Apply chunks that mix hostile and valid commands, and compare with one entry at a time.

    The rollback of a hostile command must keep the effects of the valid commands in its chunk.
    """
    examples = trial.examples[:100]
    mutants = [mutant for example in examples for mutant in mutants_of(example.field)] or FIXED
    count = trial.if_fast(trial.effort(150, 1500, 30_000))
    drawn = [trial.rng.choices(pool, k=count) for pool in (trial.commands, mutants) * 2]

    def run(case: Case) -> None:
        whole = case.open()
        single = case.open(name="a machine that gets single entries")
        sides = Sides("a machine that gets single entries", "a machine that gets whole chunks")
        for chunk in case.chunks:
            due = [result for entry in chunk for result in single.apply([entry])]
            observed = whole.apply(chunk)
            case.expect_agreement("results of a chunk with hostile commands", due, observed, sides)
            case.expect_same("the state after that chunk", single.state(), whole.state(), sides)
            if case.findings:
                break

    trial.attempt(run, at_once(*zip(*drawn, strict=True)))


def attack_at_once(trial: Trial) -> None:
    """Apply one long history that mixes malformed commands with valid ones.

    This is cheaper than attacking each field separately. It is used for machines whose commands
    this library parses, such as a `Machine`.
    """
    rng = trial.rng
    count = trial.if_fast(trial.effort(150, 3000, 30_000))
    originals = rng.choices(trial.commands, k=count // 10)
    mutants = [*chain.from_iterable(map(truncations, originals))]
    # A `Machine` gets no hostile fields, because its arguments come only from its strategies.
    if not trial.logs_effects:
        fields = chain.from_iterable(map(fields_of, originals))
        mutants += chain.from_iterable(mutants_of(field) for field in fields)

    commands = [*FIXED, *rng.choices(mutants, k=count), *rng.choices(trial.commands, k=count)]
    rng.shuffle(commands)
    chunks = [commands[start : start + 50] for start in range(0, len(commands), 50)]
    _renew_after_rejections(trial, chunks, trial.effort(1, 5, 50))


def look_for_traces(trial: Trial) -> None:
    """Check that rejections of the workload's own commands leave nothing behind in memory.

    In short histories, replicas restart or install a snapshot after a rejection. They must then
    still agree with a machine that keeps running.
    """
    for _ in range(trial.if_fast(trial.effort(16, 120, 3000))):
        commands = trial.rng.choices(trial.commands, k=30)
        # The reloads are spread, because most early commands are rejected for lack of state.
        _renew_after_rejections(trial, [[command] for command in commands], 4, apart=6)


def _renew_after_rejections(
    trial: Trial, chunks: Sequence[Sequence[bytes]], most: int, apart: int = 1
) -> None:
    """Apply chunks to replicas, and compare the replicas after each chunk.

    The replicas restart or install a snapshot after up to `most` chunks that have a rejected
    command and are at least `apart` chunks apart, and once more at the end. A finding ends the run.
    """

    def run(case: Case, replicas: Replicas) -> None:
        nonlocal most
        earliest = 0
        for position, chunk in enumerate(case.chunks):
            results = replicas.apply(chunk)
            replicas.compare()
            if most and position >= earliest and not all(result.succeeded for result in results):
                most -= 1
                earliest = position + apart
                replicas.renew()
            if case.findings:
                break
        else:
            replicas.renew()

    run_on_replicas(trial, at_once(*chunks), run)
