"""The steps of a node's life, and the actions that each of them stands for."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from random import Random

import attrs

from dengine_sm.conformance._fuzz.example_commands import Example
from dengine_sm.conformance._fuzz.mutations import ODD_KEYS, fields_of
from dengine_sm.conformance._harness.trial import Trial
from dengine_sm.conformance._life.history import Step, draw_history
from dengine_sm.conformance._life.node import Action, Host
from dengine_sm.conformance._scale.large_states import keys_in
from dengine_sm.kv import Configure, Delete, Put, encode_command

_WORK = {"commands": 24, "odd_commands": 4, "read": 10, "wait": 4, "flush": 3, "cancel": 4}
_EVENTS = {"snapshot": 4, "restart": 2, "kill": 4, "restore": 2}
_EVENTS |= {"defragment": 1, "rename": 1, "copy": 1, "lose_state": 1}
_LARGE = ("many_items", "snapshot", "change_items", "large_values", "flush", "kill", "restore")
_WAITS_MS = (10, 1000, 61_000, 3_600_000, 1 << 32)
_MOST_KEYS = 200
_MOST_SHOWN = 4

START = Action("a node starts in a new process", Host.start)
_STOP = Action("the node stops", Host.stop)
_RESTART = Action("the node restarts", Host.restart)
_FLUSH = Action("the state is flushed", Host.flush)
_SNAPSHOT = Action("the node takes a snapshot and purges its log", Host.snapshot)
_DEFRAGMENT = Action("the node replaces its state from a new snapshot", Host.defragment)


def histories(trial: Trial) -> Iterator[list[Step]]:
    """Yield histories with a small state, then one in which a large state meets each event once."""
    for _ in range(trial.effort(1, 4, 100)):
        yield [*draw_history(trial.rng, _WORK | _EVENTS), Step("restore"), Step("commands")]
    yield [Step(name, trial.rng.getrandbits(32)) for name in (*_LARGE, "change_items", "restart")]


class Script:
    """Turns one history into actions. Each step is the method of its name."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._examples: Sequence[Example] = () if trial.is_key_value else trial.examples[:32]
        self._keys = dict.fromkeys(ODD_KEYS[:4])
        """The keys under which `get` may find what the commands so far have stored."""
        self._items = trial.effort(1100, 12_000, 70_000)

    def actions(self, history: Sequence[Step]) -> Iterator[Action]:
        """Yield the actions of all steps, and looks at the state."""
        yield START
        for step in history:
            yield from getattr(self, step.name)(rng := step.rng())
            # Not always: a read may fill a cache that the next command wrongly relies on.
            if step.name in _EVENTS and rng.random() < 0.6:
                yield self._look()
        yield self._look()
        yield _STOP

    def _look(self) -> Action:
        return Action("the state is read", Host.look, ([*self._keys],))

    def _propose(self, commands: Sequence[bytes], size: int, words: str = "") -> Action:
        if not self._trial.is_key_value:  # its scans show everything
            some = commands[:: -(1 + len(commands) // _MOST_KEYS)]
            self._keys |= dict.fromkeys(keys_in(some))
        if not words:
            more = [f"{len(commands) - _MOST_SHOWN} more"] if commands[_MOST_SHOWN:] else []
            words = ", ".join([*map(self._trial.describe, commands[:_MOST_SHOWN]), *more])
        chunks = (commands[at : at + size] for at in range(0, len(commands), size))
        return Action(f"the node commits {words}", Host.propose, (*chunks,))

    def _commands(self, rng: Random) -> Action:
        commands = rng.choices(self._trial.commands, k=rng.choice((2, 4, 12, 40)))
        return self._propose(commands, 1 + len(commands) // rng.choice((1, 5)))

    def _reads(self, rng: Random) -> Action:
        keys = rng.choices([*self._keys], k=8) + keys_in(rng.choices(self._trial.commands, k=3))
        keys.append(b"absent%d" % rng.randrange(1000))
        queries = [*self._trial.workload.queries]
        fields = [field for one in queries for field in fields_of(one) if field.form != "raw"]
        for field in rng.sample(fields, min(len(fields), 8)):
            queries.append(field.holding(rng.choice(keys).decode(errors="ignore")))
        rng.shuffle(queries)
        return Action("clients read, scan and query", Host.read, (keys, queries))

    def _busy(self, rng: Random, action: Action) -> Action:
        """Return an action, half of the time with concurrent commands."""
        if rng.random() < 0.5:
            return action
        other = self._commands(rng)
        return Action(f"{action.words}, while {other.words}", Host.together, (action, other))

    def commands(self, rng: Random) -> Iterator[Action]:
        yield self._commands(rng)

    def odd_commands(self, rng: Random) -> Iterator[Action]:
        for example in rng.sample(self._examples, min(len(self._examples), 4)):
            odd = [*example.field.with_odd_texts(), *example.field.mutants()]
            # Whether a deeply nested value is accepted depends on the depth of the stack.
            odd = [one for one in odd if len(one) < len(example.command) + 200]
            rng.shuffle(odd)
            words = f"variants of {self._trial.describe(example.command)} with odd values"
            yield self._propose([*example.earlier, *odd], 50, words)

    def read(self, rng: Random) -> Iterator[Action]:
        yield self._busy(rng, self._reads(rng))
        yield self._look()

    def wait(self, rng: Random) -> Iterator[Action]:
        wait_ms = rng.choice(_WAITS_MS)
        yield Action(f"{wait_ms:,} ms pass", Host.wait, (wait_ms,))
        yield self._propose([b""], 1, "an entry without data")

    def flush(self, _: Random) -> Iterator[Action]:
        yield _FLUSH

    def cancel(self, rng: Random) -> Iterator[Action]:
        commands = rng.choices(self._trial.commands, k=4)
        yield Action("entries are prepared, but never committed", Host.prepare, (commands,))
        for action in (rng.choice([self._commands, self._reads])(rng), _SNAPSHOT):
            words = f"{action.words}, and the call is cancelled"
            yield Action(words, Host.cancel, (action, rng.randrange(1, 12)))

    def snapshot(self, rng: Random) -> Iterator[Action]:
        yield self._busy(rng, _SNAPSHOT)

    def defragment(self, rng: Random) -> Iterator[Action]:
        yield self._busy(rng, _DEFRAGMENT)

    def restart(self, _: Random) -> Iterator[Action]:
        yield _RESTART

    def kill(self, rng: Random) -> Iterator[Action]:
        action = rng.choice([self._commands(rng), _FLUSH, _SNAPSHOT, _RESTART, _DEFRAGMENT])
        words = f"the process is killed while {action.words}"
        yield Action(words, Host.die, (action, rng.randrange(rng.choice((5, 50)))))
        yield START

    def restore(self, _: Random) -> Iterator[Action]:
        yield Action("the node writes a snapshot as a backup", Host.back_up)
        words = "the data directory is deleted, and the backup is restored in another one"
        yield from (_STOP, Action(words, Host.restore), START)

    def rename(self, _: Random) -> Iterator[Action]:
        yield from (_STOP, Action("the data directory is renamed", Host.rename), START)

    def copy(self, _: Random) -> Iterator[Action]:
        yield from (_STOP, Action("a copy replaces the data directory", Host.copy), START)

    def lose_state(self, _: Random) -> Iterator[Action]:
        yield from (_STOP, Action("the state's directory is deleted", Host.lose_state), START)

    def many_items(self, _: Random) -> Iterator[Action]:
        if growth := self._trial.growth:
            commands = [*growth.earlier, *growth.commands(self._items)]
            yield self._propose(commands, 500, f"{self._items:,} new items")

    def change_items(self, rng: Random) -> Iterator[Action]:
        if not (growth := self._trial.growth):
            return
        numbers = rng.sample(range(self._items), 150)
        commands = [growth.command(number, rng.choice(("", "new"))) for number in numbers[:50]]
        texts = [one.field for one in self._examples if _is_text(one)]
        for number in numbers[50:]:
            if self._trial.is_key_value and growth.key:
                commands.append(encode_command(Delete(growth.key(number))))
            elif texts and (keys := keys_in([growth.command(number, "")])):
                commands += [rng.choice(texts).holding(one.decode(errors="ignore")) for one in keys]
        yield self._propose(commands, 500, "commands that repeat, change or delete items")

    def large_values(self, rng: Random) -> Iterator[Action]:
        trial, commands = self._trial, []
        largest = trial.effort(5, 17, 65) << 20
        sizes = (300, 5000, 70_000, 1_100_000, largest)
        if trial.is_key_value:
            limits = trial.limits
            largest = min(largest, limits.max_value_bytes)
            commands.append(encode_command(Configure(*attrs.astuple(limits))))
            for size in sizes:
                key = rng.randbytes(min(size, limits.max_key_bytes))
                commands.append(encode_command(Put(key, rng.randbytes(min(size, largest)))))
        elif growth := trial.growth:
            commands += growth.earlier
            for number, size in enumerate(sizes, self._items):
                with suppress(Exception):  # the command's format may not hold such a text
                    commands.append(growth.command(number, _text(rng, size)))
        for one in islice(filter(_is_text, self._examples), 12):
            commands += [*one.earlier, one.field.holding(_text(rng, 140_000))]
        yield self._propose(commands, 500, f"values of up to {largest:,} bytes")


def _is_text(example: Example) -> bool:
    field = example.field
    return example.is_accepted and field.form != "raw" and isinstance(field.value, str | bytes)


def _text(rng: Random, size: int) -> str:
    return base64.b64encode(rng.randbytes(size * 3 // 4), b"aA").decode()
