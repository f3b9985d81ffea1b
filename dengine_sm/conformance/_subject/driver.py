"""Calls a state machine from code that is not async.

A machine *has four methods* if its author wrote `apply`, `query`, `save` and `load`, as for a
`SimpleStateMachine`, and an `Adapter` supplies the rest of the contract.

A *read* is a named function that asks a machine about its state. The *history* is the list of calls
that a failed check shows, with one line of text for each call.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from dengine_sm._adapters.simple.adapter import Adapter, alarm_of
from dengine_sm._base.concurrency.threads import awaited
from dengine_sm._base.signatures import attribute, offered
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.conformance._subject.calls import ChunkCall
from dengine_sm.conformance._subject.shapes import (
    coroutine_of,
    read,
    refuse_coroutine,
    results_of,
    returned,
)
from dengine_sm.contract import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    SnapshotMetadata,
    StateMachine,
    SupportsScan,
)
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError
from dengine_sm.kv import Range
from dengine_sm.plugins._loader.source import as_machine_sees
from dengine_sm.plugins._loader.structure import check_can_install

Result = TypeVar("Result")
Reads = Mapping[str, Callable[[Any], Any]]
"""Functions that read from a machine, by the name under which a finding shows them."""
NO_READS: Reads = {}


def reads_for(finding: Finding, reads: Reads) -> Reads:
    """Return a small subset of `reads`, to use in the search for a shorter failing history.

    A large state has thousands of reads. The subset is the one read that the finding names, if it
    is among them, or else a sample of at most 50.
    """
    names = [finding.read] if finding.read in reads else [*reads][:: 1 + len(reads) // 50]
    return {name: reads[name] for name in names}


class Driver:
    """Wraps a state machine in blocking calls, and describes each call to `self.note`.

    Args:
        machine: the machine, as its factory made it.
        reads: the reads that show its state.
    """

    FLUSHES = (
        "flush",
        "flush_async",
        "save_hard_state",
        "persist_last_applied",
        "persist_last_snapshot_metadata",
    )
    """The methods that make everything applied durable."""

    def __init__(self, machine: StateMachine, reads: Reads) -> None:
        self.machine: Any = machine
        self.reads = {"len()": lambda machine: read(machine, "len"), **reads}
        # A node uses `next_deadline` even without the rest of `SupportsDeadlines`.
        self.has_deadlines = hasattr(machine, "next_deadline")
        self.has_scan = offered(machine, SupportsScan) is not None
        if self.has_scan:
            self.reads["scan_prefix(b'')"] = lambda machine: (
                read(machine, "scan_prefix", b"").entries
            )

        if hasattr(machine, "events"):
            self.reads["range()"] = lambda machine: machine.range(Range(b"", b"\0")).entries
            self.reads["events()"] = lambda machine: machine.events(0)

        self.note: Callable[[str], None] = lambda line: None
        """A function that gets a line of text before each call of the machine, for the history of a
        finding.
        """
        self.has_four_methods = isinstance(machine, Adapter)
        self.applied = 0
        """The number of entries that were passed to the machine."""
        self._runner = asyncio.Runner()

    def run(self, call: Awaitable[Result]) -> Result:
        """Run a coroutine in the event loop of this machine."""
        # `Runner.run` is avoided, because setting up its handler for Ctrl-C takes longer than most
        # calls.
        return self._runner.get_loop().run_until_complete(call)

    def finish(self, result: object) -> Any:
        """Return what a method has returned, after awaiting it if the method is async."""
        return self.run(awaited(result)) if inspect.isawaitable(result) else result

    def start(self) -> None:
        """Start the machine."""
        self.note("__init__()" if self.has_four_methods else "start()")
        self.finish(self.machine.start())

    def stop(self) -> None:
        """Stop the machine."""
        self.note("stop()")
        self.finish(self.machine.stop())

    def restart(self) -> None:
        """Stop the machine and start it again, so that later reads show what it has stored."""
        self.stop()
        self.start()

    def note_chunk(self, entries: Sequence[Entry]) -> None:
        """Add the line for applying a chunk to the history, without applying the chunk."""
        self.note(ChunkCall.of(entries, self.has_four_methods))

    def with_format(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return the entries with their `format` set to the machine's, as a node passes them.

        Only an `EntryBlock` without a format is changed, and only for a machine that has four
        methods. Without the format, each use of `self.entry` in the author's code copies the entry
        in order to add it. That makes a loop over the state several times as slow as on a node.
        """
        if not (self.has_four_methods and isinstance(entries, EntryBlock)) or entries.format:
            return entries

        # The block is copied, because a machine of another version may get the same block.
        block = EntryBlock(entries.first_index, entries.term, entries.times, entries.payloads)
        block.format = self.machine.snapshot_format
        return block

    def apply(self, entries: Sequence[Entry]) -> list[ApplyResult]:
        """Apply a chunk."""
        self.note_chunk(entries)
        return self.apply_unnoted(entries)

    def apply_unnoted(self, entries: Sequence[Entry]) -> list[ApplyResult]:
        """Apply a chunk without adding a line to the history."""
        self.applied += len(entries)
        entries = self.with_format(entries)
        method = self.machine.apply_chunk
        if getattr(method, "__func__", None) is Adapter.apply_chunk:
            # Bypass the event loop, because one iteration of it costs more than `apply`.
            runner = method.__self__.runner
            return list(runner.thread.call(lambda: runner.apply_all(entries)))
        results = self.run(coroutine_of(self.machine, "apply_chunk", entries))
        return results_of(self.machine, entries, results)

    def apply_all(self, chunks: Iterable[Sequence[Entry]]) -> list[ApplyResult]:
        """Apply chunks one after the other, and return the results of all their entries."""
        return [result for chunk in chunks for result in self.apply(chunk)]

    def flush(self, name: str = "flush") -> None:
        """Call the machine's flushing method of this name, which is one of `FLUSHES`."""
        if not self.has_four_methods:  # the adapter's flush calls nothing of the author's
            self.note(f"{name}()")
        method = getattr(self.machine, name)
        if name == "flush_async":
            self.run(coroutine_of(self.machine, name))
        elif name == "persist_last_applied":
            method(self.last_applied())
        elif name == "persist_last_snapshot_metadata":
            method(SnapshotMetadata(self.last_applied(), bytes(32)))
        else:
            method()

    def own_flushes(self) -> list[str]:
        """Return the names of the `FLUSHES`, besides `flush`, that the machine implements itself.

        Only these need a test of their own, because the inherited methods call `flush`.
        """
        methods = {
            name: attribute(attribute(self.machine, name), "__func__") for name in self.FLUSHES
        }
        return [
            name for name in self.FLUSHES[1:] if methods[name] is not vars(BaseStateMachine)[name]
        ]

    def reset(self) -> None:
        """Reset the machine to the empty state."""
        self.note("reset()")
        self.run(coroutine_of(self.machine, "reset"))

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied."""
        applied: LogId = read(self.machine, "last_applied")
        return applied

    def due_ms(self) -> float | None:
        """Return the machine's next deadline, or None if it has none."""
        if (alarm := alarm_of(self.machine)) is not None:
            return alarm.due_ms
        return read(self.machine, "next_deadline") if self.has_deadlines else None

    def is_due(self, elapsed_ms: int) -> bool:
        """Tell whether the machine has a deadline that an entry at `elapsed_ms` would reach."""
        due_ms = self.due_ms()
        return due_ms is not None and due_ms <= elapsed_ms

    def may_expire(self, elapsed_ms: int) -> bool:
        """Tell whether a further entry at the latest entry's time may change the state by itself.

        Only a machine with `on_deadline` does so exactly when its deadline is due.
        """
        alarm = alarm_of(self.machine)
        return self.has_deadlines if alarm is None else alarm.is_due(elapsed_ms)

    def state(self, more: Reads | None = None) -> dict[str, Any]:
        """Return the answer of each read in `self.reads` and in `more`, by the read's name."""
        state = {}
        for name, ask in {**self.reads, **(more or {})}.items():
            try:
                state[name] = ask(self.machine)
                refuse_coroutine(self.machine, state[name])
            except Exception:
                # The finding is named after the last line of the history.
                self.note(f"the read {name}")
                raise
        return state

    def look(self) -> tuple[LogId | None, dict[str, Any]]:
        """Return `last_applied()` and the answers of the reads, tolerating `StorageError`.

        A read that raises this error is left out, and the id is None if `last_applied()` raises it.
        """
        last = None
        state = {}
        with suppress(StorageError):
            last = self.last_applied()
        for name, ask in self.reads.items():
            with suppress(StorageError):
                state[name] = ask(self.machine)
        return last, state

    def snapshot(
        self, directory: Path, meanwhile: Sequence[Sequence[Entry]] = ()
    ) -> SnapshotMetadata:
        """Write a snapshot into a new directory, and apply the chunks `meanwhile` as it is made."""
        directory.mkdir()
        return self.run(self._snapshot(directory, meanwhile))

    async def _snapshot(
        self, directory: Path, meanwhile: Sequence[Sequence[Entry]]
    ) -> SnapshotMetadata:
        last = self.last_applied()
        call = "save(path)" if self.has_four_methods else f"generate_snapshot_data(at {last})"
        self.note(f"{call} begins" if meanwhile else call)
        method = "generate_snapshot_data"
        writing = asyncio.ensure_future(coroutine_of(self.machine, method, directory, last))

        # As in a node, the machine gets one turn of the event loop to pin its state.
        await asyncio.sleep(0)
        for chunk in meanwhile:
            self.note_chunk(chunk)
            await coroutine_of(self.machine, "apply_chunk", self.with_format(chunk))

        name = getattr(self.machine, "snapshot_format", "")
        return SnapshotMetadata(last, returned(self.machine, method, await writing), name)

    def install(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Fill the empty machine from a snapshot."""
        call = f"apply_snapshot_from_file(at {metadata.last_included})"
        self.note("load(path)" if self.has_four_methods else call)
        check_can_install(self.machine)
        seen = as_machine_sees(metadata)
        self.run(coroutine_of(self.machine, "apply_snapshot_from_file", seen, directory))

    def close(self) -> None:
        """Stop the machine, and the event loop with its threads."""
        try:
            self.finish(self.machine.stop())
        finally:
            self._runner.close()
