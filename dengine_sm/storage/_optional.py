"""Optional members of an engine; callers ask for them with `offered(engine, protocol)`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Protocol


class SupportsSealing(Protocol):
    """An engine whose state is wholly in the files of its directory; see `Engine.has_checksums`."""

    def skip_next_check(self) -> None:
        """Let the next `open` omit its checks: the files are as a clean stop left them."""


class SupportsLateCheck(Protocol):
    """An engine whose files may be checked for damage in the background, even after a kill.

    The node then uses the files before the check is done. So reading a damaged file must raise an
    exception, and never crash the process. The engine also needs `SupportsSealing`; see
    `Engine.has_checksums`.
    """

    def is_as_written(self) -> bool:
        """Tell in constant time whether nothing but the engine has changed its files.

        The node calls this before `open`.
        """

    def check_pages(self, is_closing: Callable[[], bool]) -> None:
        """Run the checks that `open` has omitted, in a thread beside the writes.

        Return early once `is_closing()` is true.
        """


class SupportsLockFiles(Protocol):
    """An engine with files that its shared readers change; see `SupportsSharedReaders`."""

    lock_files: Collection[str]


class SupportsWriteInSteps(Protocol):
    """An engine whose large writes would otherwise hold the GIL for a long time."""

    def write_in_steps(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Do what `write` does, and let other threads run meanwhile."""


class SupportsSize(Protocol):
    """An engine that estimates the size of its state, because it has no files to measure."""

    size_bytes: int
