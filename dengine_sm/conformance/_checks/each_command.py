"""Applies each kind of command while a snapshot is being written (SNAP-1).

A machine that shares objects with its snapshot must copy an object before it changes it, and every
command has its own code for that. Random histories seldom apply a given command during a snapshot,
in a state where it has an effect, and before any other command has made the copy.

A command *overtakes* a snapshot if it is applied after the snapshot has begun and before it ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

import attrs

from dengine_sm.conformance._checks.busy_snapshots import overtake
from dengine_sm.conformance._harness.findings import Finding, differ
from dengine_sm.conformance._harness.shrinking import shrunk
from dengine_sm.conformance._subject.example_commands import in_chunks_of
from dengine_sm.conformance._subject.key_value_workload import WRITES
from dengine_sm.conformance._subject.large_states import growth_of, keys_in
from dengine_sm.conformance._subject.long_logs import affordable
from dengine_sm.conformance._subject.shared_histories import changes, long_texts
from dengine_sm.conformance._subject.subject import key_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.entries import EntryBlock

_Timed = Sequence[tuple[bytes, int]]
"""Commands, each with the milliseconds that pass before it."""

_EXPIRIES = [(b"", wait_ms) for wait_ms in (10, 1000, 3_600_000, 366 * 86_400_000)]
_TOGETHER = 4
_MOST_STALLS = 3
"""After this many snapshots in a row that no command could overtake, no more histories are run. The
machine then evidently finishes a snapshot before it applies more entries.
"""


@attrs.frozen
class _Step:
    """A chunk of commands, and whether it is applied while a snapshot is being written."""

    commands: _Timed
    has_snapshot: bool


def snapshot_before_each_command(trial: Trial) -> None:
    """Apply one command, or a few, during each of many snapshots; no snapshot may show them."""
    search = _Search(trial)
    trial.keep(filter(None, [search.first_finding(search.histories())]))


def snapshot_before_last_command(trial: Trial, histories: Iterable[_Timed]) -> Finding | None:
    """Let the last command of each history overtake a snapshot, and return the first finding."""
    return _Search(trial).first_finding(
        [_Step([command], number == len(commands)) for number, command in enumerate(commands, 1)]
        for commands in histories
    )


class _Search:
    """Chooses the commands that are applied during a snapshot, and runs the histories."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self.stalls = 0
        self._examples = WRITES if trial.is_key_value else trial.given_examples
        self._kinds: dict[bytes, int | bytes] = {
            command: number for number, kind in enumerate(trial.kinds) for command in kind
        }
        self._kinds.update({example: example for example in self._examples})
        self._chosen: Counter[object] = Counter()

    def first_finding(self, histories: Iterable[list[_Step]]) -> Finding | None:
        """Run histories until one has a finding, and return the finding with a shortened history.

        Return None if all histories pass, or once `_MOST_STALLS` snapshots in a row could not be
        overtaken.
        """
        for steps in histories:
            for finding in self.run(steps):
                return self.shortest(steps, finding)
            if self.stalls >= _MOST_STALLS:
                break
        return None

    def histories(self) -> Iterator[list[_Step]]:
        """Yield histories of the examples, of random commands, of long texts and of many items."""
        trial = self._trial
        examples = [(command, 0) for command in self._examples or [kind[0] for kind in trial.kinds]]
        repeated = [example for example in examples for _ in range(3)]
        for commands in [*examples * 2, *_EXPIRIES], repeated, [*examples, *examples[::-1]]:
            yield self._one_by_one(commands)

        yield _in_groups(repeated)
        for number in range(trial.if_fast(trial.effort(8, 100, 1000))):
            start = examples[: number % (len(examples) + 1)]
            commands = [*start, *chain(*trial.mixed(10, 10, 10)), *examples]
            yield self._one_by_one(commands)
            if number % 8 == 0:
                yield _in_groups(commands)

        shared = [*long_texts(trial)]
        if growth := growth_of(trial):
            items = affordable(trial, trial.if_fast(trial.effort(1100, 2600, 12_000)))
            distinct = [*dict(examples)]
            later = [
                *distinct,
                *distinct[::-1],
                *changes(trial, trial.rng, items, trial.effort(5, 60, 500)),
            ]
            shared.append(([*growth.earlier, *growth.commands(items)], later))

        for earlier, later in shared:
            first = [_Step(chunk, False) for chunk in in_chunks_of(500, earlier)]
            yield first + [_Step(chunk, True) for chunk in in_chunks_of(1, later)]

    def _one_by_one(self, commands: _Timed) -> list[_Step]:
        """Make each command a step, and choose which steps are applied during a snapshot.

        A scratch machine applies the commands to find their effects. Effects differ by the kind of
        command, by whether a read shows them, and by whether they add or remove items. Each of the
        workload's examples is a kind of its own. Only the first few commands with each effect get a
        snapshot, and a rejected command gets none unless it changes what reads show.
        """
        trial = self._trial
        steps: list[_Step] = []
        # If a command raises, the history ends at that command. The exception is not reported here,
        # because `run` applies the same command and reports it.
        with Case(trial, trial.with_settings([commands])) as case:
            driver = case.open(applied=case.chunks[:-1])
            after = driver.state()
            for command, entry in zip(commands, case.chunks[-1], strict=True):
                steps.append(_Step([command], False))
                (result,) = driver.apply(EntryBlock.of([entry]))
                before = after
                after = driver.state()

                is_shown = differ(before, after)
                growth = after["len()"] - before["len()"]
                effect = self._kinds.get(entry.data), is_shown, growth > 0, growth < 0
                most = trial.effort(3, 30, 300) if is_shown else trial.effort(1, 10, 100)
                if (is_shown or result.succeeded) and self._chosen[effect] < most:
                    self._chosen[effect] += 1
                    steps[-1] = _Step([command], True)

        while steps and not (steps[-1].has_snapshot or case.findings):
            steps.pop()

        return steps

    def run(self, steps: list[_Step]) -> list[Finding]:
        """Run a history, and return its first finding in a list, or an empty list.

        After a finding, the steps that did not run are deleted from `steps`.
        """
        trial = self._trial
        commands = [command for step in steps for command in step.commands]
        if not commands:
            return []

        with Case(trial, trial.with_settings([commands])) as case:
            driver = case.open(applied=case.chunks[:-1])
            entries = iter(case.chunks[-1])
            for done, step in enumerate(steps, 1):
                chunk = EntryBlock.of([next(entries) for _ in step.commands])
                if not step.has_snapshot:
                    driver.apply(chunk)
                elif self.stalls < _MOST_STALLS:
                    reads = key_reads(() if trial.is_key_value else keys_in(chunk.payloads))
                    self.stalls = 0 if overtake(case, driver, [chunk], reads) else self.stalls + 1
                if case.findings:
                    del steps[done:]
                    break

        trial.discard()
        return case.findings[:1]

    def shortest(self, steps: list[_Step], finding: Finding) -> Finding:
        """Return the same finding with as few commands and earlier snapshots as it needs."""
        *earlier, last = steps

        def run(fewer: list[_Step]) -> list[Finding]:
            self.stalls = 0
            return self.run([*fewer, last])

        plain = [_Step([command], False) for step in earlier for command in step.commands]
        if same := [other for other in run(plain) if other.what == finding.what]:
            finding = same[0]
            earlier = plain
        return shrunk(finding, earlier, run, self._trial.shrinking_steps)


def _in_groups(commands: _Timed) -> list[_Step]:
    starts = range(0, len(commands), _TOGETHER)
    return [_Step(commands[start : start + _TOGETHER], True) for start in starts]
