"""Measures the processes and directories of `soak.py`, and sums them up by thirds of the run."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean

import psutil

_MIB = 1 << 20
_COLUMNS = f"{'first':>10}{'second':>10}{'last':>10}{'last - second':>16}"

TITLES = {
    "memory_mib": "Private memory, MiB",
    "python_blocks_k": "Python's blocks, thousands",
    "mapped_mib": "Mapped files, MiB",
    "descriptors": "Descriptors",
    "threads": "Threads",
    "cpu_percent": "CPU, % of a core",
    "disk_mib": "Disk, MiB",
    "files": "Files",
}
"""The heading of each measure, in the order of the report."""


@dataclass
class Process:
    """A process and its descendants, which count as one."""

    pid: int
    with_parent: bool = True
    with_children: bool = True
    _measured_s: float = field(default_factory=time.monotonic, init=False)
    _cpu_s: float = field(default=0.0, init=False)

    def usage(self) -> dict[str, float]:
        """Return the present usage, and the CPU load since the previous call."""
        parent = psutil.Process(self.pid)
        members = [parent] if self.with_parent else []
        if self.with_children:
            members += parent.children(recursive=True)

        usage = dict.fromkeys(("memory_mib", "mapped_mib", "descriptors", "threads"), 0.0)
        cpu_s = 0.0
        for member in members:
            with suppress(psutil.NoSuchProcess):  # a connection's process of PostgreSQL may end
                # `shared` is the resident part of files and of shared memory. The rest of the
                # resident set is anonymous memory, which is where a leak shows.
                memory = member.memory_info()
                usage["memory_mib"] += (memory.rss - memory.shared) / _MIB
                usage["mapped_mib"] += memory.shared / _MIB
                usage["descriptors"] += member.num_fds()
                usage["threads"] += member.num_threads()

                times = member.cpu_times()
                cpu_s += times.user + times.system + times.children_user + times.children_system

        now_s = time.monotonic()
        usage["cpu_percent"] = 100 * (cpu_s - self._cpu_s) / (now_s - self._measured_s)
        self._measured_s = now_s
        self._cpu_s = cpu_s
        return usage


@dataclass(frozen=True)
class Folder:
    """The files under a path, optionally `only` in subfolders of some name, or `without` those."""

    path: Path
    only: str | None = None
    without: str | None = None

    def usage(self) -> dict[str, float]:
        blocks = []
        for path in self._files():
            with suppress(FileNotFoundError):
                blocks.append(path.lstat().st_blocks)
        return {"disk_mib": sum(blocks) * 512 / _MIB, "files": len(blocks)}

    def _files(self) -> Iterator[Path]:
        for folder, _, names in os.walk(self.path):  # it skips a folder that has just been deleted
            parts = Path(folder).relative_to(self.path).parts
            if self.without not in parts and (self.only is None or self.only in parts):
                yield from (Path(folder, name) for name in names)


class Samples:
    """The values of each measure and subject, which were taken at equal intervals."""

    def __init__(self) -> None:
        self.series: dict[str, dict[str, list[float]]] = {
            measure: defaultdict(list) for measure in TITLES
        }

    def add(self, subject: str, usage: Mapping[str, float]) -> None:
        for measure, value in usage.items():
            self.series[measure][subject].append(round(value, 3))

    def thirds(self) -> dict[str, dict[str, list[float]]]:
        """Return the mean of each third, by measure and subject."""
        return {
            measure: {subject: _means_of_thirds(values) for subject, values in subjects.items()}
            for measure, subjects in self.series.items()
        }

    def cores(self) -> float:
        """Return the mean CPU load of all processes together."""
        return sum(map(fmean, self.series["cpu_percent"].values())) / 100

    def tables(self) -> Iterator[str]:
        """Yield the lines of a table for each measure."""
        for measure, subjects in self.thirds().items():
            yield f"{TITLES[measure]:28}{_COLUMNS}"
            for subject, means in subjects.items():
                cells = "".join(f"{mean:10.1f}" for mean in means)
                yield f"  {subject:26}{cells}{means[2] - means[1]:+z16.1f}"
            yield ""


def _means_of_thirds(values: list[float]) -> list[float]:
    count = len(values)
    thirds = [values[count * third // 3 : count * (third + 1) // 3] for third in range(3)]
    return [round(fmean(third), 3) for third in thirds]
