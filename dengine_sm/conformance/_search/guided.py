"""A coverage-guided fuzzer: it keeps and varies each history that reaches new code of the author's.

A *step* is a command or a query, and a *history* is a sequence of steps. The *kind* of a step is
the number of the example command or query from which it was derived. A *run* applies one history to
a new machine, and its *plan* generates the steps; see `Run`. A None in a plan asks for a *reload*,
at which a replica restarts or installs a snapshot.

A *probe* counts how often one statement runs; see `Probes`. The *path* of a step is the set of
statements that it has run, with a rough count of each. A *context* tells apart steps that take the
same path, for example by the previous command or by the size of an amount.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import chain, pairwise
from random import Random
from time import process_time
from typing import Any

import attrs

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm.conformance._commands.messages import Reference, readings
from dengine_sm.conformance._harness.shrinking import shortened
from dengine_sm.conformance._search.edits import Editor
from dengine_sm.conformance._search.histories import History
from dengine_sm.conformance._search.runs import Done, Plan, Run, Step
from dengine_sm.conformance._subject.trial import Trial

_WORD = re.compile(rb"\w+")
_MOST_EXAMPLES = 60
_MOST_EXAMPLE_BYTES = 10_000
_SHORT = 40
"""The most repetitions in an ordinary run. Long runs get their own share of the budget of steps."""
_SHARE_OF_LONG = 0.35
_STEPS_BETWEEN_SAMPLES = 10_000
_STEPS_OF_A_DIAGNOSIS = 500
_MOST_S = 15, 100, 3600
"""The processor time after which the search gives up, for `quick`, `standard` and `deep`. The
search usually spends its budget of steps in a fraction of this time. It takes longer if a command
does much work in native code, because probes do not count that work.
"""

_Path = tuple[Any, ...]
"""The path of a step: whether the step was accepted, followed by (probe, rough count) pairs."""
_Key = tuple[_Path, str, int]
"""The key of a kept history: (path of its last step, name of a context, value of that context)."""


class GuidedSearch:
    """Runs new variants of the examples until its budget of steps is spent.

    Each run begins with a history that was kept, perhaps edited, and goes on with random steps that
    use the answers so far. A history is kept if its last step takes a new *path*, which is the set
    of statements that ran, with a rough count of each. Paths with rare statements are varied most.
    """

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._rng = Random(trial.seed)  # noqa: S311 - no secret
        self._attempts: Counter[int] = Counter()
        """For each probe, how many runs have aimed at an unreached statement that follows it."""

        commands = trial.given_examples or [command for kind in trial.kinds for command in kind[:4]]
        commands = [command for command in commands if len(command) <= _MOST_EXAMPLE_BYTES]
        examples = [(command, False) for command in [*dict.fromkeys(commands)][:_MOST_EXAMPLES]]
        examples += [(query, True) for query in trial.workload.queries[:_MOST_EXAMPLES]]
        self._examples = examples
        self.linked: set[tuple[bytes, bool]] = set()
        """The examples that were accepted with an id from an earlier answer in place of their own,
        each with whether it is a query.
        """
        self._steps = [
            [Step(kind, message, is_query) for message in readings(data)]
            for kind, (data, is_query) in enumerate(examples)
        ]
        """For each example, the steps to draw from. The first are the ways to parse the example
        (see `readings`), and the rest are its variants that have taken a new path.
        """

        examples_read = [steps[0] for steps in self._steps]
        self._new_editor = partial(Editor, self._rng, trial.probes.code.constants(), examples_read)
        self._editors: dict[int | None, Editor] = {None: self._new_editor()}
        """The editors by the probe that they aim at, each with the constants near its probe. The
        editor under None has all constants of the author's code.
        """
        self._editor = self._editors[None]
        """The editor of the present run."""

        self._readings = [*map(len, self._steps)]
        self._histories: dict[_Key, tuple[list[Step], int, Step]] = {}
        """For each path in each context, the shortest history that ends with that path. A value
        (steps, count, last) stands for the history `[*steps[:count], last]`.
        """
        self._keys_with: dict[int, list[_Key]] = defaultdict(list)
        """For each probe, the keys of `_histories` whose paths include it."""
        self._visits: Counter[int] = Counter()
        self._paths: set[Hashable] = set()
        self._accepted: set[int] = set()
        """The kinds that have had at least one accepted step."""
        self._tested = {(probe, 1) for probe in trial.probes.take()}
        """The (probe, rough count) pairs that were reached by a history that got all tests."""
        self._long_runs: set[Hashable] = set()
        self.has_given_up = False
        """Whether the search has ended before its steps were spent, because they were too slow."""

    def _budget(self) -> int:
        """Return the number of steps for the search, which grows with the size of the code."""
        trial = self._trial
        size = min(max(len(trial.probes), 20), 80)
        steps = trial.if_fast(size * trial.effort(80, 2200, 40_000))
        if isinstance(trial.unstarted, Adapter):
            return steps
        # The steps of other machines take longer.
        return steps // (6 if trial.subject.is_durable else 2)

    def runs(self) -> Iterator[tuple[Run, History | None]]:
        """Make runs until the budget is spent, and yield (run, history to test or None) for each.

        The caller is to give a yielded history all tests of a `Diagnosis`. A run yields its history
        if the run is suspicious, has reached something new, or is drawn as a periodic sample.
        """
        budget = self._budget()
        spent = 0.0
        spent_on_long = 0.0
        sampled = 0.0
        until_s = process_time() + self._trial.effort(*_MOST_S)
        # For a machine that implements the whole contract itself, reloads use up the budget in a
        # few runs. So this many extra runs without reloads follow.
        more = 0 if isinstance(self._trial.unstarted, Adapter) else self._trial.if_fast(25)

        while self._steps and (spent < budget or more > 0):
            run = Run(self._trial, is_watchful=self._rng.random() < 0.3, until_s=until_s)
            is_long = spent > budget / 5 and spent_on_long < _SHARE_OF_LONG * spent
            is_early = spent <= min(budget / 5, 5000)
            plan = self._in_order(run) if is_early else self._plan(run, is_long)
            if spent >= budget:
                more -= 1
                steps = self._parent()[:_SHORT]
                plan = chain(steps, steps[-1:] * 11, self._more(15, -1, run))

            restarts = self._trial.subject.is_durable and self._rng.random() < 0.5
            run.follow(plan, restarts=restarts, elsewhere=self._rng.random() < 0.15)
            if process_time() > until_s and not run.is_suspicious:
                self.has_given_up = True
                return

            spent += run.cost
            if is_long:
                spent_on_long += run.cost

            new_at = self._learn(run.done)
            is_sampled = not is_long and spent - sampled > _STEPS_BETWEEN_SAMPLES
            if run.is_suspicious or is_sampled or new_at is not None:
                if is_sampled:
                    sampled = spent
                if run.is_suspicious:
                    spent += _STEPS_OF_A_DIAGNOSIS
                yield run, run.history(reloads_before=None if run.is_suspicious else new_at)
            else:
                yield run, None

    def shortened(self, run: Run, fails: Callable[[History], bool]) -> History:
        """Return the history of a run without the steps that are not needed for `fails` to be true.

        Each shorter version is run again, so that references to earlier answers get new values. A
        token in an answer may depend on the log index, which changes when steps are removed.
        """
        best = run.history()

        def attempt(steps: list[Step | None]) -> bool:
            nonlocal best
            # This run only has to collect the machine's answers. A reload affects only a replica,
            # so it cannot change those answers, and is left out.
            again = Run(self._trial, reloads=False)
            again.follow(iter(steps))

            history = again.history()
            has_failed = fails(history)
            if has_failed:
                best = history
            return has_failed

        steps = shortened(run.steps, attempt, self._trial.shrinking_steps)
        for position, step in enumerate(steps if len(steps) < _SHORT else ()):
            if step and step.wait_ms:
                without_wait = [
                    *steps[:position],
                    attrs.evolve(step, wait_ms=0),
                    *steps[position + 1 :],
                ]
                steps = without_wait if attempt(without_wait) else steps

        return best

    def rare_commands(self) -> Iterator[list[tuple[bytes, int]]]:
        """Yield kept histories that end with an accepted command, for the tests with faults.

        Each history is a list of (command, milliseconds to wait before it). The profile limits the
        number and the length of the histories.

        First come the histories whose last command runs a statement that the last command of no
        shorter history runs, the longest first. Next comes the shortest history of each other path,
        and then come the histories that repeat a path in another context.
        """
        trial = self._trial
        ranked = []
        seen: set[int] = set()
        ranks: Counter[Hashable] = Counter()
        by_length = sorted(self._histories.items(), key=lambda kept: kept[1][1])
        for (path, *_), (steps, length, last) in by_length:
            if path[0] and not last.is_query and length <= trial.effort(_SHORT, 300, 3000):
                ranks[path] += 1
                new_probes = {probe for probe, _ in path[1:]} - seen
                seen |= new_probes
                rank = -length if new_probes else ranks[path]
                ranked.append((rank, [*steps[:length], last]))

        ranked.sort(key=lambda candidate: candidate[0])
        for _, steps in ranked[: trial.if_fast(trial.effort(15, 200, 2000))]:
            run = Run(trial, reloads=False)
            run.follow(iter(steps))
            log = [*filter(None, run.history().steps)][len(trial.with_settings([])) :]
            times = pairwise([1, *(entry.elapsed_ms for entry in log)])
            yield [(entry.data, now - then) for entry, (then, now) in zip(log, times, strict=True)]

    def _learn(self, done: Sequence[Done]) -> int | None:
        """Keep each prefix of a run that ends with a new path or context, or gets there sooner.

        Return the position of the last step that makes the run worth all tests, or None. Such a
        step reaches a statement that no fully tested history has reached. Except in `quick`, a new
        rough count of a statement, or a new rough length of an answer, also qualifies.
        """
        kept: list[Step] = []
        new_at = None
        wait_ms = 0
        previous = 0
        times: Counter[Hashable] = Counter()
        sources = {value.kind for finished in done for value in finished.step.message.references}
        counts_matter = self._trial.profile != "quick"

        for position, finished in enumerate(done):
            step = finished.step
            path = _path_of(finished)
            is_command = finished.is_accepted and not step.is_query
            if is_command:
                times[path] += 1

            # A step takes over the waits of the steps before it that were not kept.
            wait_ms += step.wait_ms
            last = step if wait_ms == step.wait_ms else attrs.evolve(step, wait_ms=wait_ms)

            is_untested = self._learn_path(path, finished, counts_matter=counts_matter)
            keys = _keys_of(path, finished, times=times[path], previous=previous)
            new_contexts = self._keep(keys, finished.counts, kept, last)
            if is_untested or (counts_matter and "answer" in new_contexts):
                new_at = position

            # Later steps can depend only on an accepted command, or on an answer that they refer
            # to. So a kept history can have any other step only as its last step.
            if is_command or (finished.is_accepted and step.kind in sources):
                kept.append(last)
                wait_ms = 0
                previous = hash((*finished.counts,))

        self._tally(done)
        return new_at

    def _learn_path(self, path: _Path, finished: Done, *, counts_matter: bool) -> bool:
        """If a step's path is new, add the step to those to draw from, and note what it reaches.

        Return whether the step reaches a statement that was not in `_tested` yet. With
        `counts_matter`, a new rough count of a statement also qualifies.
        """
        if path in self._paths:
            return False
        self._paths.add(path)

        copies = 3 if finished.is_accepted else 1
        self._steps[finished.step.kind] += [attrs.evolve(finished.step, wait_ms=0)] * copies

        reached = {(probe, count if counts_matter else 1) for probe, count in path[1:]}
        is_untested = not reached <= self._tested
        self._tested |= reached
        return is_untested

    def _keep(
        self, keys: Sequence[_Key], counts: dict[int, int], kept: list[Step], last: Step
    ) -> set[str]:
        """Keep the history `[*kept, last]` under each key that has none yet, or a longer one.

        `counts` has the probes of the last step. Return the names of the contexts in the new keys.
        """
        new_contexts: set[str] = set()
        for key in keys:
            is_new = key not in self._histories
            if is_new:
                _, context, _ = key
                new_contexts.add(context)
                for probe in counts or [-1]:
                    self._keys_with[probe].append(key)

            if is_new or len(kept) < self._histories[key][1]:
                self._histories[key] = kept, len(kept), last

        return new_contexts

    def _tally(self, done: Sequence[Done]) -> None:
        """Note a run's accepted kinds and linked examples, and count a visit of its probes."""
        accepted = [finished.step for finished in done if finished.is_accepted]
        self._accepted.update(step.kind for step in accepted)
        self.linked.update(self._examples[step.kind] for step in accepted if self._is_linked(step))
        self._visits.update({probe for finished in done for probe in finished.counts})

    def _is_linked(self, step: Step) -> bool:
        """Tell whether a step is its example with references in place of some, but not all, values.

        The result is False if the example is in `self.linked` already.
        """
        if not step.message.references or self._examples[step.kind] in self.linked:
            return False
        literals = [
            field for field in step.message.fields if not isinstance(field.value, Reference)
        ]
        examples = self._steps[step.kind][: self._readings[step.kind]]
        values = (
            {field.path: field.value for field in example.message.fields} for example in examples
        )
        return bool(literals) and any(
            all(by_path.get(field.path) == field.value for field in literals) for by_path in values
        )

    def _in_order(self, run: Run) -> Plan:
        """Yield the example commands twice in order, with the queries at random positions.

        A rejected example is retried with values from earlier answers. Except in the first run,
        some examples are left out, because an example such as `cancel` may use up what a later
        example needs. A few random steps follow.
        """
        rng = self._rng
        order: list[list[Step]] = []
        for steps, count in zip(self._steps, self._readings, strict=True):
            # A query may need an item that a later command deletes.
            position = rng.randint(1, len(order) or 1) if steps[0].is_query else len(order)
            order.insert(position, steps[:count])

        for steps in order * 2:
            if self._histories and rng.random() < 0.25:
                continue
            yield steps[0]
            for _ in range(20):
                if run.done[-1].is_accepted:
                    break
                yield self._editor.related(rng.choice((steps[0], rng.choice(steps))), run)

        yield from self._more(10, 0, run)

    def _plan(self, run: Run, is_long: bool) -> Plan:
        """Choose the plan of the next run at random, and set `self._editor` for it.

        If a statement has never run although the statement before it has, about half of the plans
        aim at such a statement. They use the constants near the statement before it.
        """
        rng = self._rng
        probes = self._trial.probes
        probe = None
        borders = [
            before
            for unreached, before in probes.previous.items()
            if unreached not in self._keys_with and before in self._keys_with
        ]
        if borders and rng.random() < 0.5:
            probe = min(rng.choices(borders, k=2), key=self._attempts.__getitem__)
            self._attempts[probe] += 1
            if probe not in self._editors:
                self._editors[probe] = self._new_editor(probes.constants_near(probe))

        self._editor = self._editors[probe]
        if probe is None and not is_long and rng.random() < 0.05:
            return self._in_order(run)
        if is_long:
            return self._long(probe, run)
        if probe is not None and rng.random() < 0.4:
            return self._last_varied(probe, run)
        if rng.random() < 0.3:
            return self._last_postponed(self._parent(probe), run)
        return self._edited(self._parent(probe), run)

    def _parent(self, probe: int | None = None) -> list[Step]:
        """Choose a kept history to vary, whose last step runs the statement of `probe`.

        Without `probe`, prefer a history whose last step runs a statement that few runs reach.
        """
        rng = self._rng
        # No history was kept if the very first step has raised. The search goes on after that only
        # if the broken clause is not among those under test.
        if not self._keys_with:
            return [rng.choice(self._steps)[0]]
        probes = rng.choices([*self._keys_with], k=rng.choice((1, 3, 12)))
        probes = probes if probe is None else [probe]
        keys = rng.choices(self._keys_with[min(probes, key=self._visits.__getitem__)], k=2)
        steps, length, last = min((self._histories[key] for key in keys), key=lambda kept: kept[1])
        # A long history takes the time of many short ones, so it is chosen less often.
        if probe is None and rng.random() * length > 2 * _SHORT:
            return self._parent()
        return [*steps[:length], last]

    def _last_varied(self, probe: int, run: Run) -> Plan:
        """Yield a kept history whose last step reaches `probe`, with many variants of that step.

        The variants replace the step. They end early if five in a row have missed the probe.
        """
        rng = self._rng
        editor = self._editor
        *earlier, last = self._parent(probe)
        yield from earlier
        for tries in range(1, _SHORT):
            (edit,) = rng.choices((editor.varied, editor.related, editor.delayed), (8, 2, 1))
            step = edit(last, run)
            yield editor.varied(step, run) if rng.random() < 0.2 else step
            # An accepted variant or a wait may have used up the item that the step needs.
            if tries >= 5 and not any(probe in finished.counts for finished in run.done[-5:]):
                return

    def _last_postponed(self, steps: list[Step], run: Run) -> Plan:
        """Yield a kept history with other steps inserted before its last step.

        References in the last step keep pointing at the same answers, so that the step still acts
        on the same item. The step is then run twice, and two variants of it follow.
        """
        rng = self._rng
        editor = self._editor
        *earlier, last = steps
        yield from earlier
        last = run.pinned(last)
        if earlier and rng.random() < 0.35:
            # The kit expects a rejected command to change nothing only if a command was accepted
            # just before, at the same time. So the last step's wait is moved to the first inserted
            # step, and the last step follows the inserted steps without a wait.
            again = editor.renamed(self._span(earlier[: rng.randint(1, len(earlier))]), run)
            if rng.random() < 0.5:
                again[-1] = rng.choice((editor.varied, editor.related))(again[-1], run)
            yield from (attrs.evolve(again[0], wait_ms=last.wait_ms), *again[1:])
            last = attrs.evolve(last, wait_ms=0)
        elif earlier and rng.random() < 0.6:
            span = self._span(earlier[: rng.choice((len(earlier), rng.randint(1, len(earlier))))])
            yield from editor.repeated(span, editor.count(10), run)
        else:
            yield from self._more(rng.choice((1, 2, 6)), -1, run)

        if rng.random() < 0.5:
            yield None
        yield from (last, last, editor.varied(last, run), editor.related(last, run))

    def _edited(self, steps: list[Step], run: Run) -> Plan:
        """Yield a kept history with a few edits, and then random steps."""
        rng = self._rng
        if len(steps) < _SHORT and rng.random() < 0.25:
            other = self._parent()[:_SHORT]
            steps = (self._editor.renamed(other, run) if rng.random() < 0.5 else other) + steps

        if len(steps) < _SHORT and rng.random() < 0.15:
            steps = self._editor.scaled(steps, run)

        last = len(steps) - 1
        edits = {rng.choice((last, rng.randint(0, last))) for _ in range(rng.choice((0, 1, 1, 2)))}
        more = rng.choice((10, 30)) + min(len(steps) // 4, 200)
        reload_at = rng.choice((last, last + 1, rng.randint(0, last), last + rng.randrange(more)))
        for position, step in enumerate(steps):
            if position == reload_at:
                yield None
            yield from self._edit(steps[: position + 1], run) if position in edits else [step]

        yield from self._more(more, reload_at - len(steps), run)

    def _edit(self, steps: Sequence[Step], run: Run) -> Iterator[Step]:
        """Yield the steps that replace the last of `steps`; now and then that step is dropped."""
        rng = self._rng
        editor = self._editor
        step = steps[-1]
        span = self._span(steps)
        choice = rng.random()

        if choice < 0.3:
            yield editor.varied(step, run)
        elif choice < 0.4:
            yield editor.delayed(step, run)
        elif choice < 0.5:
            yield from (step, *editor.renamed(span, run))
        elif choice < 0.65:
            step = run.pinned(step)
            yield from filter(None, self._more(rng.choice((1, 3)), -1, run))
            yield step
        elif choice < 0.95:
            yield step
            if rng.random() < 0.2:
                span = [editor.delayed(span[0], run), *span[1:]]
            yield from editor.repeated(span, editor.count(_SHORT), run)

    def _span(self, steps: Sequence[Step]) -> Sequence[Step]:
        """Choose some of `steps` to repeat.

        The result is either the last few steps, or the last step with the earlier steps that it
        may need, such as those whose answers it refers to.
        """
        if self._rng.random() < 0.6:
            return steps[-self._rng.choice((1, 1, 1, 2, 3, 8)) :]

        span: list[Step] = []
        needed = {steps[-1].kind}
        is_whole = self._rng.random() < 0.3  # a step may also need steps that it does not refer to
        for step in reversed(steps):
            is_wanted = is_whole or step.kind in needed
            if is_wanted and all(step.kind != chosen.kind for chosen in span):
                needed.update(item.kind for item in step.message.references)
                span.insert(0, step)

        return [self._editor.with_latest_answers(step) for step in span]

    def _more(self, count: int, reload_at: int, run: Run) -> Plan:
        """Yield `count` random steps, with a reload before the step at position `reload_at`.

        Each call draws new weights for the examples. With fixed weights, the commands that delete
        items could keep the state small in every run.
        """
        rng = self._rng
        editor = self._editor
        weights = [
            rng.expovariate(1) * (0.4 if variants[0].is_query else 1) for variants in self._steps
        ]
        weights = [
            weight * (1 if kind in self._accepted else 3) for kind, weight in enumerate(weights)
        ]
        waits = rng.choice((0, 0.1, 0.3))
        for position in range(count):
            if position == reload_at:
                yield None

            (steps,) = rng.choices(self._steps, weights)
            step = steps[0] if rng.random() < 0.25 else rng.choice(steps)
            if run.accepted and rng.random() < 0.2:
                step = attrs.evolve(rng.choice(run.accepted[-8:]), wait_ms=0)
            if rng.random() < 0.5:
                step = editor.related(step, run)

            while rng.random() < 0.35:
                step = editor.varied(step, run)

            yield editor.delayed(step, run) if rng.random() < waits else step

    def _long(self, probe: int | None, run: Run) -> Plan:
        """Yield a kept history, and then repeat some of its steps very often, to exceed a limit.

        The number of repetitions is close to a large constant of the author's code, or to a default
        size. A reload and some random steps follow.
        """
        rng = self._rng
        editor = self._editor
        trial = self._trial
        most = trial.if_fast(trial.effort(300, 12_000, 120_000))
        sizes = [size for size in editor.sizes if _SHORT < size <= most]
        if not sizes and probe is not None:
            self._editor = self._editors[None]
            yield from self._long(None, run)
            return

        # A limit need not be a constant in the author's code: it may be a product of constants, or
        # lie in a library. So a default size is tried too.
        if probe is None:
            sizes.append(min(1100, most))

        for _ in range(20):
            steps = self._parent(probe)[: 2 * _SHORT]
            span = self._span(steps)
            (size,) = rng.choices(sizes, [size**-0.5 for size in sizes])
            key = size, *sorted({step.kind for step in span}), rng.randrange(3)
            # The random part of `key` allows the same repetition up to three times, since
            # `repeated` may choose other values to vary each time.
            if key not in self._long_runs and not span[-1].is_query:
                break

        yield from steps
        yield from editor.repeated(span, size + rng.choice((-1, 0, 1, 1, 2)), run)
        if len(run.accepted) >= size:
            self._long_runs.add(key)

        yield None
        yield from editor.repeated(span, rng.choice((0, 3)), run)
        yield from self._more(30, rng.randrange(-30, 30), run)


def _path_of(finished: Done) -> _Path:
    rough_counts = [(probe, _rough(count)) for probe, count in finished.counts.items()]
    return (finished.is_accepted, *rough_counts)


def _keys_of(path: _Path, finished: Done, *, times: int, previous: int) -> list[_Key]:
    """Return a key for each context of a step.

    The same path may leave a different state if it follows another command, has already been taken
    many times, or gets a larger amount. A longer answer shows more of the state. So each of these
    four circumstances is a context.

    Args:
        path: the path of the step.
        finished: the step, with its outcome.
        times: how many accepted commands of the run have taken the path, up to and with this step.
        previous: a hash of the probes of the previous step that was kept; 0 if there is none.
    """
    keys: list[_Key] = [(path, "times", _rough(times))]
    if not finished.is_accepted:
        return keys

    if not finished.step.is_query:
        keys.append((path, "after", previous))
        keys.append((path, "amount", _magnitude(finished.step)))

    words = _WORD.findall(finished.answer, 0, 500)
    keys.append((path, "answer", _rough(len(words) // 2)))
    return keys


def _magnitude(step: Step) -> int:
    """Return roughly how many digits the largest integer in a step has, up to 10.

    Only the step's first 12 fields are considered.
    """
    numbers = (field.value for field in step.message.fields[:12] if type(field.value) is int)
    return min(max(numbers, default=0).bit_length() // 3, 10)


def _rough(count: int) -> int:
    """Return a count's bucket. 1, 2 and 3 have their own, as do 4 to 7, 8 to 15, and 16 or more."""
    return count if count < 4 else min(count.bit_length() + 1, 6)
