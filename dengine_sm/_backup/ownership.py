"""What a data directory remembers of its backup, in the file `.backup`.

The name begins with a dot, because release 0.3.0 refuses a directory with any other unknown file.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm.errors import StorageFormatError
from dengine_sm.files import read_file, write_file

NOTE_FILE = ".backup"


@attrs.frozen
class Note:
    """The content of `.backup`."""

    target: str = ""
    """Where the directory is shipped to, without secrets; empty if it is not shipped."""
    token: str = ""
    """The random part of `Branch.owner`."""
    place: str = ""
    """The inode numbers of the directory and its log, which a copy does not have."""
    has_branch: bool = False
    """Whether it has written to the target, so that an empty target is a loss."""
    refusal: str = ""
    """Why it may not write to the target. Its log may be purged since, so this is final."""
    behind_since_ms: int = 0
    """During an outage, when the backup last had all entries."""
    may_take_over: bool = False
    """Whether the directory may open a branch after that of another directory. Only the operator
    knows that the other one has stopped for good, and says so with `restore --take-over`."""
    backup_id: str = ""
    """The backup that it was restored from; empty for any other source."""
    parent: int = 0
    fork: int = 0
    """The branch and the index that it was restored from."""
    end: Sequence[int] = ()
    """The branch and the index at which the backup ended then; empty if the restore went back."""

    @property
    def owner(self) -> str:
        """The `Branch.owner` of this directory."""
        return f"{self.token}-{self.place}"

    def with_target(self, target: str) -> Note:
        """Return the note for another target, without what it knows of the present one."""
        return attrs.evolve(self, target=target, has_branch=False, refusal="", behind_since_ms=0)


def read_note(directory: Path) -> Note:
    """Return the note of a data directory; an empty one if it has none.

    Raises:
        StorageError: the file is damaged, or has another version.
    """
    if not (path := directory / NOTE_FILE).exists():
        return Note()
    match decode(read_file(path)):
        case [1, dict(fields)]:
            return Note(**fields)
    raise StorageFormatError(f"{path}: expected version 1; use the release that wrote it")


def write_note(directory: Path, note: Note) -> None:
    """Replace the note of a data directory, durably."""
    write_file(directory / NOTE_FILE, encode([1, attrs.asdict(note)]))
