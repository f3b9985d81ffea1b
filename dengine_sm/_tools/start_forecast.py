"""Tells `verify --replay` whether a start would be refused for lack of the old rules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import attrs

from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import Source
from dengine_sm._tools.missing_rules import refusal_of_replay
from dengine_sm._tools.recover import copy_files
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError
from dengine_sm.files import DirectoryLock, identity_of
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._versions.refusals import beside_old_hosts, listed
from dengine_sm.node._versions.versions import Versions
from dengine_sm.plugins._loader.source import MachineSource


@attrs.frozen
class Start:
    """A start of a custom machine's code that has not happened yet; nothing is changed for it."""

    _history: Source
    _source: MachineSource
    _data_dir: Path | None
    """None for a start in an empty directory."""
    _accepted_until: int
    _scratch: Path

    def why_refused(self, newest: LogId, version: str) -> str:
        """Return the refusal with its ways out; empty if the code needs no rules that it lacks.

        `newest` is the last entry of the newest snapshot, and `version` is the log's version there.
        """
        reasons = self._beside_old_hosts(), self._at_old_entries(newest, version)
        return "\n\nBesides, ".join(filter(None, reasons))

    def _beside_old_hosts(self) -> str:
        log = self._history
        if not isinstance(log, OnServers):
            return ""

        versions = Versions(self._source.sample(), None)
        seen, host_names = log.host_versions(log.nodes())
        if seen is None or seen.log_version in versions.alike:
            return ""

        serving = seen.old_for(versions.own) - seen.not_serving
        if not serving:
            return ""
        hosts = listed(serving, host_names)
        return str(beside_old_hosts(versions.own, seen.log_version, hosts))

    def _at_old_entries(self, newest: LogId, version: str) -> str:
        directory, state = self._stored()
        versions = Versions(self._source.sample(), directory.format if directory else None)
        versions.begin(version)

        refusal = refusal_of_replay(versions, self._history.blocks(newest), self._accepted_until)
        if refusal is None or directory is None or state is None:
            return str(refusal or "")

        applied = self._end_of(directory, state)
        if applied <= newest.index or not versions.reads(directory.state_format):
            return str(refusal)

        versions.begin(directory.format)
        later = _after(applied, self._history.blocks(newest))
        return str(refusal_of_replay(versions, later, self._accepted_until) or "")

    def _stored(self) -> tuple[DataDirectory | None, Path | None]:
        """Return the directory if a node has used it, and its state if this code may reuse that."""
        if self._data_dir is None:
            return None, None

        source = self._source
        directory = DataDirectory(self._data_dir)
        state = None
        with suppress(StorageError):
            state = directory.readable_state(source.name, source.survives, source.destroys)

        # A new node may have written its own version there before it had read a shared log.
        if isinstance(self._history, OnServers) and not directory.reached.index:
            return None, None
        return directory, state

    def _end_of(self, directory: DataDirectory, state: Path) -> int:
        """Return a log index that a stored state is known to have reached.

        Only the state of a killed node itself tells how far it is. Opening it may change it, so
        this opens a copy, which is not possible for a state on a server, or while a node runs.
        """
        recorded = directory.reached.index
        if directory.was_closed or identity_of(state) is not None or _is_locked(directory):
            return recorded

        copy = self._scratch / "stored"
        copy_files(state, copy)
        machine = self._source.for_node(copy)
        try:
            machine.start()
            return machine.last_applied().index
        except Exception:  # a start rebuilds a state that does not open
            return 0
        finally:
            with suppress(Exception):  # the copy is deleted next
                machine.stop()


def _is_locked(directory: DataDirectory) -> bool:
    with suppress(StorageError), DirectoryLock(directory.path).held(is_reader=True):
        return False
    return True


def _after(index: int, blocks: Iterable[EntryBlock]) -> Iterator[EntryBlock]:
    for block in blocks:
        if block.last_id.index > index:
            yield EntryBlock.of(block[max(0, index + 1 - block.first_index) :])
