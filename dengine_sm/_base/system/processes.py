"""Inspects the children and the resources of processes; the only importer of psutil."""

from __future__ import annotations

from contextlib import suppress

import psutil

from dengine_sm._base.system.platform import IS_LINUX


class Descendants:
    """The processes that the current process has started, directly or not.

    A descendant that was seen once is remembered. On macOS, a process whose parent has ended is no
    longer found among the descendants.
    """

    def __init__(self) -> None:
        self._seen: set[psutil.Process] = set()

    def running(self) -> list[psutil.Process]:
        """Return the descendant processes that have not ended."""
        self._seen.update(psutil.Process().children(recursive=True))
        return list(filter(_is_running, self._seen))

    def send_signal(self, number: int) -> None:
        """Send a signal to each descendant process that is still running."""
        for process in self.running():
            with suppress(psutil.Error):  # the process has ended, or is another user's
                process.send_signal(number)


def _is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def held_resources() -> dict[str, int]:
    """Count the descriptors, threads and child processes of this process, to detect leaks."""
    process = psutil.Process()
    return {
        "descriptors": process.num_fds(),
        "threads": process.num_threads(),
        "processes": len(process.children()),
    }


def thread_ids(pid: int) -> set[int]:
    """Return the ids of the threads of a process."""
    return {thread.id for thread in psutil.Process(pid).threads()}


def anonymous_memory(pid: int) -> int:
    """Return the resident bytes of a process that are not mapped from files.

    The result is 0 on macOS, and for a process that has ended.
    """
    if IS_LINUX:
        with suppress(psutil.NoSuchProcess):
            memory = psutil.Process(pid).memory_info()._asdict()
            return int(memory["rss"] - memory["shared"])
    return 0
