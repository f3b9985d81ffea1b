"""Applies the entries of a replay one at a time, and notes what each of them has done."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeAlias

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._adapters.simple.adapter import Adapter, alarm_of
from dengine_sm._base.codec import decode_next, encode
from dengine_sm._tools.replay_loop import Applied
from dengine_sm.contract import ApplyResult, Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ContractViolationError, QueryError
from dengine_sm.files import storage_errors
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node._reads.reads import answer_of

Answer: TypeAlias = bytes | str
"""The answer of a query, or the text of its error."""

_BYTES_AT_ONCE = 4 << 20
"""`Stepper.apply` returns once its answers, and those of the query, have this size."""


class Step(NamedTuple):
    """What one entry has done in a replay."""

    log_index: int
    time_ms: int
    stored: bytes
    """The entry as the log has it."""
    session_entry: str
    """The session table's decision, such as "first" or "repeated"; empty without a session."""
    has_command: bool
    """Whether the machine has got a command; it gets none for a retry."""
    succeeded: bool
    value: bytes | None
    """The command's answer, or the reason of its rejection."""
    reaches_deadline: bool
    change: tuple[Answer, Answer] | None
    """The query's answers before and after the entry, if they differ."""


class Stepper:
    """Looks at a machine's deadline before each entry, and asks it a query afterwards.

    An entry is never split, so its deadline and its command have one change together.

    Args:
        can: the started machine.
        query: only the entries that change its answer are wanted; None wants all.
    """

    def __init__(self, can: Capabilities, query: bytes | None) -> None:
        self._can = can
        self._alarm = alarm_of(can.machine)
        if isinstance(can.machine, Adapter):
            # The runner would otherwise look through the attributes before the query of each entry.
            can.machine.runner.will_save = False

        self._query = query
        self._observed: list[tuple[bool, tuple[Answer, Answer] | None]] = []
        """For each entry of the latest `apply`: whether a deadline was due, and the change."""
        self._size_bytes = 0
        """The size of the answers that the latest `apply` has kept."""
        self.answer = self._ask()
        """The query's answer for the present state."""

    def ask_again(self) -> None:
        """Note that the state was replaced, so that this counts as no entry's change."""
        self.answer = self._ask()

    def _ask(self) -> Answer:
        if self._query is None:
            return b""
        try:
            return answer_of(self._query, self._can)
        except (QueryError, ContractViolationError) as exc:  # it may work in another state
            return str(exc).encode(errors="backslashreplace").decode()

    def _is_due(self, entry: Entry) -> bool:
        # An adapter's `next_deadline` is when to wake it, which is later for a deadline left due.
        if self._alarm is not None:
            return self._alarm.is_due(entry.elapsed_ms)

        next_deadline = self._can.next_deadline
        due_ms = None if next_deadline is None else next_deadline()
        return due_ms is not None and due_ms <= entry.elapsed_ms

    def _observe(self, was_due: bool, result: ApplyResult) -> None:
        before = self.answer
        self.answer = self._ask()
        change = None if before == self.answer else (before, self.answer)
        self._observed.append((was_due, change))
        self._size_bytes += len(result.value or b"") + (len(self.answer) if change else 0)

    async def apply(self, entries: EntryBlock, results: list[ApplyResult]) -> None:
        """Apply entries one at a time, and add their results to a list, until that is large."""
        self._observed.clear()
        self._size_bytes = 0
        machine = self._can.machine
        if isinstance(machine, Adapter):
            # Two switches of threads for each entry would take most of the time.
            await machine.runner.thread.run(
                partial(self._apply_in_thread, machine, entries, results)
            )
            return

        for position, entry in enumerate(entries):
            was_due = self._is_due(entry)
            (result,) = await machine.apply_chunk(entries[position : position + 1])
            self._observe(was_due, result)
            results.append(result)
            if self._size_bytes >= _BYTES_AT_ONCE:
                return

    def _apply_in_thread(
        self, machine: Adapter, entries: EntryBlock, results: list[ApplyResult]
    ) -> None:
        for entry in entries:
            was_due = self._is_due(entry)
            (result,) = machine.runner.apply_all([entry])
            self._observe(was_due, result)
            results.append(result)
            if self._size_bytes >= _BYTES_AT_ONCE:
                return

    def steps_of(self, applied: Applied) -> Iterator[Step]:
        """Yield the wanted steps among the entries of the latest `apply`."""
        stored, entries, verdicts, results = applied
        decisions = {position: decision for position, _, _, decision in verdicts}

        for position, result in enumerate(results):
            was_due, change = self._observed[position]
            if self._query is None or change is not None:
                yield Step(
                    stored.first_index + position,
                    stored.times[position][0],
                    stored.payloads[position],
                    decisions.get(position, ""),
                    bool(entries.payloads[position]),
                    result.succeeded,
                    None if result.value is None else bytes(result.value),
                    was_due,
                    change,
                )


class Backlog:
    """Keeps any number of steps in a file, until their answers have been compared."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._batches = 0

    def add(self, steps: Sequence[Step]) -> None:
        """Append steps."""
        if steps:
            with storage_errors(self._path, "write"), open(self._path, "ab") as file:
                file.write(encode([*map(_row_of, steps)]))
            self._batches += 1

    def __iter__(self) -> Iterator[Step]:
        if self._batches:
            with storage_errors(self._path, "read"), open(self._path, "rb") as file:
                for _ in range(self._batches):
                    yield from map(_step_of, decode_next(file))


def _row_of(step: Step) -> tuple[bool, tuple[object, ...]]:
    return type(step.stored) is Envelope, tuple(step)


def _step_of(row: tuple[bool, Sequence[object]]) -> Step:
    is_envelope, fields = row
    step = Step._make(fields)
    return step._replace(stored=Envelope(step.stored)) if is_envelope else step
