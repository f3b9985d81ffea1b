"""Times the return of a wiped host for `capacity.py`, by watching the host's files and logs."""

from __future__ import annotations

import re
import time
from pathlib import Path

_REBUILT = re.compile(r"the state is rebuilt up to .*, in ([\d.]+) s")


class _NewLines:
    """What a process has logged since this object was created."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = path.stat().st_size

    def text(self) -> str:
        return self._path.read_bytes()[self._offset :].decode(errors="replace")


class Phases:
    """The phases of one return, from now on. Each lasts until the next one begins.

    Args:
        member: the keeper's empty directory; its log has the same name with the suffix `.log`.
        node: likewise for the node.
    """

    def __init__(self, member: Path, node: Path) -> None:
        self._etcd = member / "etcd/member"
        self._snapshots = node / "snapshots"
        self._keeper_log = _NewLines(member.with_suffix(".log"))
        self._node_log = _NewLines(node.with_suffix(".log"))

        self._began_s = {"remove": time.monotonic()}
        self._transfers: set[Path] = set()

    def begin(self, phase: str, ago_s: float = 0.0) -> None:
        """Note that a phase has begun, unless that is known."""
        self._began_s.setdefault(phase, time.monotonic() - ago_s)

    def look(self) -> None:
        """Note the phases that the host has begun by itself."""
        # The leader sends its whole file. The member stores it under a new temporary name at each
        # attempt, then records it as a snapshot, and answers calls once it has read all keys.
        self._transfers.update(self._etcd.glob("snap/tmp*"))
        if (self._etcd / "wal").exists():
            self.begin("etcd's transfer")
        if any(self._etcd.glob("snap/*.snap")):
            self.begin("etcd's load")
        if "as a learner" in self._keeper_log.text():
            self.begin("promotion")

        if any(self._snapshots.glob("*")):
            self.begin("download")
        if any(self._snapshots.glob("*/*")):
            self.begin("install")
        if rebuilt := _REBUILT.search(self._node_log.text()):
            self.begin("replay", ago_s=float(rebuilt[1]))

    def end(self) -> dict[str, float]:
        """Return the seconds of each phase, in their order."""
        phases = sorted(self._began_s, key=self._began_s.__getitem__)
        ends_s = [*map(self._began_s.__getitem__, phases[1:]), time.monotonic()]
        return {one: end_s - self._began_s[one] for one, end_s in zip(phases, ends_s, strict=True)}

    @property
    def transfers(self) -> int:
        """How often the leader has begun to send its file."""
        return len(self._transfers)
