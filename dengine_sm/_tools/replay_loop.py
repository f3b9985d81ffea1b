"""Applies a retained log to a temporary instance of a custom machine, and compares its answers.

`verify --replay`, `history --replay` and `query --at` all use this loop. It changes no history.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple, TypeAlias

import attrs

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._base.reporting.library_errors import is_error
from dengine_sm._base.reporting.short_traceback import one_line
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.history.open import open_source
from dengine_sm._tools.history.shared_log import on_servers
from dengine_sm._tools.history.source import Source
from dengine_sm._tools.recorded_answers import RecordedAnswers
from dengine_sm.config import NodeConfig
from dengine_sm.contract import ApplyResult, LogId, StateMachine
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, SnapshotError
from dengine_sm.files import make_directory
from dengine_sm.log._version_entries import Change, split_by_version
from dengine_sm.node._state.failed_command import FailedCommand
from dengine_sm.node._state.session_table import SessionTable, Verdict
from dengine_sm.node._versions.versions import Versions
from dengine_sm.plugins._loader.source import MachineSource, install_into
from dengine_sm.plugins._locations.parsing import Location
from dengine_sm.snapshots import PublishedSnapshot, sessions_in

Apply: TypeAlias = Callable[[EntryBlock, list[ApplyResult]], Coroutine[None, None, None]]
"""Applies entries, and adds their results to a list, which thus outlasts an exception.

It may return after any entry, and is then called with the remaining ones.
"""


def open_history(
    where: Location | NodeConfig, scratch: Path, branch: int | None
) -> AbstractContextManager[Source]:
    """Open a directory, a backup, or the shared log of a configuration, without any write."""
    if isinstance(where, NodeConfig):
        return on_servers(where, scratch, only_reads=True)
    return open_source(where, scratch, branch)


def require_separate_states(source: MachineSource, option: str) -> None:
    """Refuse a machine whose instances share their state; the error begins with `option`."""
    if source.is_one_instance or source.shares_state:
        raise ConfigError(
            f"{option}: two instances of {source.name!r} share their state, so a replay could "
            "change that of the service; keep it in the instance, or in its directory"
        )


@attrs.frozen
class Beginning:
    """The state at which a replay begins."""

    history: Source
    log_id: LogId
    """One of the history's `starts`."""
    snapshot: PublishedSnapshot | None
    """None stands for the empty state."""
    version: str
    """The version of the log at that state."""


class Applied(NamedTuple):
    """Entries of one version that a replay has applied."""

    stored: EntryBlock
    """The entries as the log has them."""
    entries: EntryBlock
    """The entries as they were passed to the machine, in which a retry has no command."""
    verdicts: list[Verdict]
    results: list[ApplyResult]
    """If the machine has raised, these end before the entry at which it did so, or earlier."""


class OtherRules(NamedTuple):
    """The first entry of a version whose rules the code does not have."""

    log_index: int
    version: str


@contextmanager
def replay_from(
    beginning: Beginning, source: MachineSource, since: Moment, scratch: Path
) -> Iterator[Replay]:
    """Yield a replay whose machine has the state of `beginning`, and then destroy that state.

    This must not be called in a running event loop.

    Args:
        beginning: the history, and the snapshot to load.
        source: constructs the machine.
        since: the first command to compare.
        scratch: a directory of its own, which need not exist.
    """
    versions = Versions(source.sample(), None)
    versions.begin(beginning.version)
    may_omit = Capabilities.of(source.sample(), source.name).limit_answers is not None
    history = beginning.history
    answers = RecordedAnswers(history, beginning.log_id, since, versions.listed, may_omit, scratch)

    snapshot = beginning.snapshot
    sessions = SessionTable(sessions_in(snapshot.directory) if snapshot else b"")

    make_directory(scratch)
    try:
        with (
            asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner,
            _started(source, scratch / "state") as machine,
            closing(answers.blocks()) as blocks,
        ):
            if snapshot is not None:
                runner.run(_load(machine, source.name, snapshot, scratch / "snapshot"))
            yield Replay(source.name, machine, versions, answers, sessions, blocks, runner)
    finally:
        source.discard_tree(scratch)


@attrs.define
class Replay:
    """A started machine, and the entries that follow its state."""

    name: str
    machine: StateMachine
    versions: Versions
    answers: RecordedAnswers
    _sessions: SessionTable
    _blocks: Iterator[EntryBlock]
    _runner: asyncio.Runner

    needs_rules: bool = False
    """Whether to end at an entry of a version that is not in `same_commands_as`, nor the code's."""
    other_rules: OtherRules | None = None
    """The entry at which `needs_rules` has ended the replay."""
    failure: str = ""
    """A description of the exception with which the machine's code has ended the replay."""
    _rest: EntryBlock | None = None
    """What `blocks_until` has cut off the block that it has read last."""

    @property
    def has_ended(self) -> bool:
        """Whether no further entry can be applied."""
        return bool(self.failure or self.other_rules)

    def blocks_until(self, last: int) -> Iterator[EntryBlock]:
        """Yield the unread entries up to a log index; the next call goes on from there."""
        while (block := self._rest or next(self._blocks, None)) is not None:
            self._rest = None
            count = last + 1 - block.first_index
            if count <= 0:
                self._rest = block
                return

            if count < len(block):
                self._rest = EntryBlock.of(block[count:])
                block = EntryBlock.of(block[:count])
            yield block

            if block.last_id.index == last:  # the log may be damaged after that entry
                return

    def run(self, blocks: Iterable[EntryBlock], apply: Apply | None = None) -> Iterator[Applied]:
        """Apply the next entries and compare their answers, until they or the replay have ended.

        `apply` replaces the call of the machine's `apply_chunk`.
        """
        apply = apply or self._apply_chunk
        if self.has_ended:
            return

        # The log is read outside the event loop, because a shared log runs its own.
        for stored, unescaped, change in chain.from_iterable(map(split_by_version, blocks)):
            if (
                self.needs_rules
                and (version := self._version_at(change)) not in self.versions.alike
            ):
                self.other_rules = OtherRules(stored.first_index, version)
                return

            self.versions.admit(unescaped, change)
            entries, verdicts = self._sessions.admit(stored, unescaped)
            yield from self._apply_all(Applied(stored, entries, verdicts, []), apply)
            if self.failure:
                return

    def _apply_all(self, part: Applied, apply: Apply) -> Iterator[Applied]:
        """Apply admitted entries, and yield them in the parts after which `apply` returns."""
        rest: Applied | None = part
        while rest is not None:
            part, rest = rest, None
            try:
                self._runner.run(apply(part.entries, part.results))
                if apply != self._apply_chunk and len(part.results) < len(part.entries):
                    part, rest = _split_after_results(part)
                self.answers.compare(part.entries, part.results)
            except BaseException as exc:
                if not is_error(exc):
                    raise
                self._note_failure(part.entries, part.results, exc)
                rest = None
            yield part

    def install(self, snapshot: PublishedSnapshot, copy: Path) -> None:
        """Replace the machine's state by a snapshot of the last applied entry."""
        self._runner.run(_load(self.machine, self.name, snapshot, copy))

    def _version_at(self, change: Change | None) -> str:
        """Return the version of the next entries, which may begin with a change of version."""
        return self.versions.version_after({} if change is None else {0: change})

    async def _apply_chunk(self, entries: EntryBlock, results: list[ApplyResult]) -> None:
        results += await self.machine.apply_chunk(entries)

    def _note_failure(
        self, entries: EntryBlock, results: list[ApplyResult], error: BaseException
    ) -> None:
        summary = FailedCommand.of(self.name, self.machine, entries, error).summary
        self.failure = f"{summary}: {one_line(error)}"

        if 0 < len(results) < len(entries):
            self.answers.compare(EntryBlock.of(entries[: len(results)]), results)
        else:
            results.clear()


def _split_after_results(part: Applied) -> tuple[Applied, Applied]:
    stored, entries, verdicts, results = part
    count = len(results)
    earlier = [verdict for verdict in verdicts if verdict[0] < count]
    later = [(verdict[0] - count, *verdict[1:]) for verdict in verdicts if verdict[0] >= count]
    return (
        Applied(EntryBlock.of(stored[:count]), EntryBlock.of(entries[:count]), earlier, results),
        Applied(EntryBlock.of(stored[count:]), EntryBlock.of(entries[count:]), later, []),
    )


@contextmanager
def _started(source: MachineSource, directory: Path) -> Iterator[StateMachine]:
    make_directory(directory)
    source.claim(directory)
    machine = source.for_node(directory)
    machine.start()
    try:
        yield machine
    finally:
        with suppress(Exception):  # the machine's directory is deleted next
            machine.stop()


def try_load(source: MachineSource, snapshot: PublishedSnapshot, scratch: Path) -> None:
    """Load a snapshot into a temporary machine, or raise `SnapshotError`."""
    make_directory(scratch)
    with _started(source, scratch / "state") as machine:
        run_in_new_loop(_load(machine, source.name, snapshot, scratch / "snapshot"))
    source.discard_tree(scratch)  # this makes room for the replay


async def _load(machine: StateMachine, name: str, snapshot: PublishedSnapshot, copy: Path) -> None:
    """Install a copy of a snapshot, because a machine may add or change files, as SQLite does."""
    make_directory(copy)
    snapshot.copy_to(copy)
    try:
        await install_into(machine, snapshot.metadata, copy)
    except Exception as exc:
        # The scratch path is cut from the message. A word in that path could be mistaken for the
        # name of a secret, and the masking of secrets would then hide the text after it.
        cause = f"{one_line(exc, without=f'{copy.parent}/')}{raised_at(exc.__cause__ or exc)}"
        last = snapshot.metadata.last_included
        raise SnapshotError(f"{name!r} cannot install the snapshot at {last}: {cause}") from exc
