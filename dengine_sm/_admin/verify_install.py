"""Installs the snapshots that `verify` reads with the code of their state machine."""

from __future__ import annotations

import asyncio

import attrs

from dengine_sm._admin.recover import scratch_for
from dengine_sm._base.places import raised_at
from dengine_sm.errors import ConfigError, SnapshotError
from dengine_sm.node._lifecycle import MachineSource
from dengine_sm.node._trial_install import NotCheckedError, try_install
from dengine_sm.snapshots import PublishedSnapshot


@attrs.define
class Installer:
    """Tries snapshots in temporary directories, and records what it has done."""

    source: MachineSource
    installed: set[int] = attrs.field(factory=set)
    """The indexes that the installed snapshots end with."""
    skipped: dict[int, str] = attrs.field(factory=dict)
    """The formats of older snapshots that this code does not claim to read, by index."""

    def install(self, snapshot: PublishedSnapshot, *, is_newest: bool = True) -> None:
        """Install a verified snapshot, unless it is history from before a change of format.

        Raises:
            SnapshotError: it does not install, or that could not be tried.
            ConfigError: it belongs to another state machine.
        """
        index, format = snapshot.metadata.last_included.index, snapshot.metadata.format
        if format not in (readable := self.source.formats()):
            if not is_newest:
                self.skipped[index] = format
                return
            if format.partition("/")[0] != readable[0].partition("/")[0]:
                raise ConfigError(
                    f"the snapshot has the format {format!r}, but {self.source.name!r} writes "
                    f"{readable[0]!r}; expected the --machine or --backend that wrote it"
                )
        with scratch_for(self.source) as scratch:
            try:
                asyncio.run(try_install(self.source, snapshot, scratch / "trial"))
            except NotCheckedError as exc:
                raise SnapshotError(f"the install could not be tried in {scratch}: {exc}") from exc
            except SnapshotError as exc:
                place = raised_at(exc.__cause__ or exc)
                raise SnapshotError(str(exc).removesuffix(place) + place) from exc
        self.installed.add(index)
