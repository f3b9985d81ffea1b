"""The histories for the check DET-1, and the actions on a real node that each step stands for.

A *history* is a list of named steps, such as "commands", "kill" or "restore". Each step becomes one
or more `Action`s, which the node's process performs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from random import Random

import attrs

from dengine_sm.conformance._commands.messages import fields_of
from dengine_sm.conformance._commands.mutations import ODD_KEYS, mutants_of, with_odd_texts
from dengine_sm.conformance._commands.times import WAITS_MS, shown_duration
from dengine_sm.conformance._harness.history import Step, draw_history
from dengine_sm.conformance._life.node import ODD_NAME, Action, Host
from dengine_sm.conformance._subject.large_states import Growth, growth_of, keys_in, noise
from dengine_sm.conformance._subject.long_logs import affordable
from dengine_sm.conformance._subject.shared_histories import TEXT_SIZES, changes, long_fields
from dengine_sm.conformance._subject.subject import key_reads, query_reads
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.kv import Put, encode_command

_WORK = {"commands": 20, "odd_commands": 3, "read": 8, "wait": 3, "flush": 3, "cancel": 3}
_EVENTS = {"snapshot": 3, "restart": 1, "kill": 3, "kill_idle": 1, "restore": 1}
_EVENTS |= {"defragment": 1, "rename": 1, "copy": 1, "lose_state": 1}
_MOST_KEYS = 200
_MOST_KEY_BYTES = 100_000
_IN_A_LINE = 8

START = Action("a node starts in a new process", Host.start)
_START_MOVED = attrs.evolve(START, words=f"{START.words}, on a path that ends with {ODD_NAME}")
_STOP = Action("the node stops", Host.stop)
_RESTART = Action("the node restarts", Host.restart)
_FLUSH = Action("the state is flushed", Host.flush)
_SNAPSHOT = Action("the node takes a snapshot and trims its log", Host.snapshot)
_DEFRAGMENT = Action("the node replaces its state from a new snapshot", Host.defragment)


def histories(trial: Trial) -> Iterator[list[Step]]:
    """Yield the sequences of steps, such as restarts and kills, that DET-1 runs on a real node.

    Random sequences come first. Fixed ones follow for costly cases, such as large states.
    """

    def steps(names: str) -> list[Step]:
        return [Step(name, trial.rng.getrandbits(32)) for name in names.split()]

    for _ in range(trial.effort(1, 3, 100)):
        yield draw_history(trial.rng, _WORK | _EVENTS) + steps("many_commands")

    # If only an engine is under test, fewer histories are needed, because the library's own code
    # parses the commands and writes the snapshots.
    if trial.is_only_an_engine:
        yield steps("many_items flush change_items large_values flush kill_idle restore")
        yield steps("generations")
        return

    yield steps(
        "wait full_disk restore generations odd_commands flush kill_idle restore many_commands"
    )
    if growth_of(trial):
        yield steps(
            "many_items flush read snapshot change_items flush kill restore kill_idle "
            "change_items read many_commands wait commands"
        )
        yield steps("large_values flush kill_idle restore")

    for position, _ in enumerate(long_fields(trial)):
        yield [Step("long_text", position), *steps("flush kill_idle")]


class Script:
    """Turns the steps of one history into actions on a node.

    Each step is handled by the method that has the step's name.
    """

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._examples = () if trial.is_key_value else trial.examples[:32]
        self._keys = dict.fromkeys(ODD_KEYS[:4])
        """The keys that are read with `get` to compare states, as an ordered set. The texts and
        numbers in proposed commands are added, because the machine may store items under them.
        """
        self._queries: list[bytes] = []
        """Queries to ask besides the workload's own. They read the items that the steps have added
        under new names.
        """
        fields = (field for query in trial.workload.queries for field in fields_of(query))
        self._query_fields = [field for field in fields if field.form != "raw"]

    @property
    def _items(self) -> int:
        """The number of items in a large state."""
        trial = self._trial
        return affordable(trial, trial.effort(1100, 2600 if trial.is_key_value else 12_000, 70_000))

    def actions(self, history: Sequence[Step]) -> Iterator[Action]:
        """Yield the actions of all steps, with actions between them that read the state."""
        yield START
        for step in history:
            yield from getattr(self, step.name)(step)
            # The state is not read after every event. A read may fill a cache, and so hide that the
            # next command wrongly relies on that cache.
            if step.name in _EVENTS and step.seed % 3:
                yield self._look()
        yield self._look(takes_snapshot=not self._trial.is_only_an_engine)
        yield _STOP

    def _look(self, *, takes_snapshot: bool = False) -> Action:
        reads = {**key_reads(self._keys), **query_reads(self._queries)}
        words = "the state is read"
        if takes_snapshot:
            words += ", and its snapshot is installed elsewhere"
        return Action(words, Host.look, (reads, takes_snapshot))

    def _ask_for(self, growth: Growth, number: int) -> None:
        """Make later comparisons of states also query the item that `growth` adds as `number`.

        The workload's own queries do not name that item. So each new query is one of them, with a
        field replaced by a name that the item may have.
        """
        for name in growth.names(number):
            self._queries += [field.holding(name) for field in self._query_fields[:12]]

    def _propose(self, commands: Sequence[bytes], size: int, words: str = "") -> Action:
        """Return an action that commits commands in chunks of `size`.

        `words` describe the commands in a finding; by default, the commands are listed. Unless
        the machine is a key-value machine, some keys that the commands may use are remembered, so
        that later comparisons of states read them.
        """
        if not self._trial.is_key_value:  # the scans of a key-value machine show all keys anyway
            sampled = commands[:: -(1 + len(commands) // _MOST_KEYS)]
            self._keys |= {key: None for key in keys_in(sampled) if len(key) < _MOST_KEY_BYTES}

        if not words:
            lines = (
                commands[start : start + _IN_A_LINE]
                for start in range(0, len(commands), _IN_A_LINE)
            )
            words = ",\n  ".join(", ".join(map(self._trial.describe, line)) for line in lines)

        chunks = (commands[start : start + size] for start in range(0, len(commands), size))
        return Action(f"the node commits {words}", Host.propose, (*chunks,))

    def _commands(self, rng: Random) -> Action:
        commands = rng.choices(self._trial.commands, k=rng.choice((2, 4, 12, 40)))
        return self._propose(commands, 1 + len(commands) // rng.choice((1, 5)))

    def _reads(self, rng: Random) -> Action:
        keys = rng.choices([*self._keys], k=8) + keys_in(rng.choices(self._trial.commands, k=3))
        keys.append(b"absent%d" % rng.randrange(1000))
        queries = [*self._trial.workload.queries]
        for field in rng.sample(self._query_fields, min(len(self._query_fields), 8)):
            queries.append(field.holding(rng.choice(keys).decode(errors="ignore")))
        rng.shuffle(queries)
        return Action("clients read, scan and query", Host.read, (keys, queries))

    def _busy(self, rng: Random, action: Action) -> Action:
        """Return `action` unchanged, or, half of the time, combined with concurrent commands."""
        if rng.random() < 0.5:
            return action
        commands = self._commands(rng)
        return Action(f"{action.words}, while {commands.words}", Host.together, (action, commands))

    def commands(self, step: Step) -> Iterator[Action]:
        yield self._commands(step.rng())

    def many_commands(self, step: Step) -> Iterator[Action]:
        yield self._propose(step.rng().choices(self._trial.commands, k=80), 20)

    def generations(self, step: Step) -> Iterator[Action]:
        """Take 11 snapshots, and restart a durable machine 11 times, with commands between.

        A counter in the name of a file then has two digits, which reveals a wrong sort order.
        """
        rng = step.rng()
        for event in (_SNAPSHOT, _RESTART) if self._trial.subject.is_durable else (_SNAPSHOT,):
            words = f"11 times, after 3 commands each, {event.words}"
            for _ in range(11):
                yield Action(words, Host.propose, (rng.choices(self._trial.commands, k=3),))
                yield attrs.evolve(event, words="")
                words = ""  # only the first action describes the series

    def odd_commands(self, step: Step) -> Iterator[Action]:
        rng = step.rng()
        for example in rng.sample(self._examples, min(len(self._examples), 4)):
            variants = [*with_odd_texts(example.field), *mutants_of(example.field)]
            # Leave out long variants, such as deeply nested values. Whether a machine accepts those
            # depends on the depth of its call stack.
            variants = [
                variant for variant in variants if len(variant) < len(example.command) + 200
            ]
            rng.shuffle(variants)
            words = f"variants of {self._trial.describe(example.command)} with odd values"
            yield self._propose([*example.earlier, *variants], 50, words)

    def read(self, step: Step) -> Iterator[Action]:
        rng = step.rng()
        yield self._busy(rng, self._reads(rng))
        yield self._look()

    def wait(self, step: Step) -> Iterator[Action]:
        wait_ms = step.rng().choice(WAITS_MS)
        yield Action(f"the clock advances by {shown_duration(wait_ms)}", Host.wait, (wait_ms,))
        yield self._propose([b""], 1, "an entry without data")

    def flush(self, _: Step) -> Iterator[Action]:
        yield _FLUSH

    def cancel(self, step: Step) -> Iterator[Action]:
        rng = step.rng()
        commands = rng.choices(self._trial.commands, k=4)
        yield Action("entries are prepared, but never committed", Host.prepare, (commands,))
        yield self._propose(rng.choices(self._trial.commands, k=4), 4)
        for action in (rng.choice([self._commands, self._reads])(rng), _SNAPSHOT):
            words = f"{action.words}, and the call is cancelled"
            yield Action(words, Host.cancel, (action, rng.randrange(1, 4)))

    def snapshot(self, step: Step) -> Iterator[Action]:
        yield self._busy(step.rng(), _SNAPSHOT)

    def full_disk(self, step: Step) -> Iterator[Action]:
        yield from self.many_commands(step)
        yield Action("a snapshot fails, because its disk is full", Host.fail_snapshot)

    def defragment(self, step: Step) -> Iterator[Action]:
        yield self._busy(step.rng(), _DEFRAGMENT)

    def restart(self, _: Step) -> Iterator[Action]:
        yield _RESTART

    def kill(self, step: Step) -> Iterator[Action]:
        rng = step.rng()
        action = rng.choice([self._commands(rng), _FLUSH, _SNAPSHOT, _RESTART, _DEFRAGMENT])
        words = f"the process is killed while {action.words}"
        yield Action(words, Host.die, (action, rng.randrange(rng.choice((5, 50)))))
        yield START

    def kill_idle(self, _: Step) -> Iterator[Action]:
        yield from (Action("the process is killed", Host.die, (Action("", Host.propose), 0)), START)

    def restore(self, _: Step) -> Iterator[Action]:
        yield Action("the node writes a snapshot as a backup", Host.back_up)
        words = "the data directory is deleted, and the backup is restored in another one"
        words += ", whose log has a Unix time as its term, like a shared log"
        yield from (_STOP, Action(words, Host.restore), _START_MOVED)

    def rename(self, _: Step) -> Iterator[Action]:
        yield from (_STOP, Action("the data directory is renamed", Host.rename), _START_MOVED)

    def copy(self, _: Step) -> Iterator[Action]:
        yield from (_STOP, Action("a copy replaces the data directory", Host.copy), _START_MOVED)

    def lose_state(self, _: Step) -> Iterator[Action]:
        yield from (_STOP, Action("the state's directory is deleted", Host.lose_state), START)

    def many_items(self, _: Step) -> Iterator[Action]:
        if growth := growth_of(self._trial):
            commands = [*growth.earlier, *growth.commands(self._items)]
            for number in (0, self._items // 2, self._items - 1):
                self._ask_for(growth, number)
            yield self._propose(commands, 500, f"{self._items:,} new items")

    def change_items(self, step: Step) -> Iterator[Action]:
        commands = changes(self._trial, step.rng(), self._items, 200)
        yield self._propose(commands, 500, "commands that repeat, change or delete items")

    def large_values(self, step: Step) -> Iterator[Action]:
        rng = step.rng()
        trial = self._trial
        commands = []
        shorter = []
        sizes = (*TEXT_SIZES, trial.effort(4, 17, 65) << 20)  # a server takes commands of 4 MiB
        if trial.is_key_value:
            for size in sizes:
                key = rng.randbytes(min(size, trial.limits.max_key_bytes))
                value = rng.randbytes(min(size, trial.limits.max_value_bytes))
                commands.append(encode_command(Put(key, value)))
                if size in TEXT_SIZES[::2]:
                    shorter.append(encode_command(Put(key, value[::3])))
        elif growth := growth_of(trial):
            commands += growth.earlier
            for number, text in enumerate(
                ["a" * TEXT_SIZES[-1], *(noise(size, rng.randbytes) for size in sizes)]
            ):
                with suppress(Exception):  # the command's format may not hold such a text
                    commands.append(growth.command(number, text))
                    self._ask_for(growth, number)

        yield self._propose(commands, 500, f"values of up to {sizes[-1]:,} bytes")
        if shorter:
            yield self._propose(shorter, 500, "shorter values for some of these keys")

    def long_text(self, step: Step) -> Iterator[Action]:
        """Commit an example command with the longest text that its field accepts.

        `step.seed` selects the field, by its position among those that `long_fields` yields.
        """
        example, size = next(islice(long_fields(self._trial), step.seed, None))
        words = f"{self._trial.describe(example.command)} with {size:,} characters"
        commands = [*example.earlier, example.field.holding(noise(size, step.rng().randbytes))]
        yield self._propose(commands, 500, f"{words} in place of {example.field.value!r}")
