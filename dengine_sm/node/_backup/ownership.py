"""Decides which data directory may write a backup; other modules gather the facts and act.

A directory remembers its backup in the file `.backup`.

At a start, `decide` gives these results:

- An empty directory does not start if the target has a backup or is out of reach. If the target is
  empty too, a new service starts, with a warning.
- A directory with data begins a backup in a new target, with a snapshot.
- A directory from `restore --take-over` takes the backup over, unless the backup has grown since
  the restore. After `--until` or `--branch`, it does so even then.
- Another directory, or a copy, does not start. If the target does not answer within 3 s, or the
  copy has no backup setting, it starts and reports an error. A copy has other inode numbers.
- A clone of the volume counts as the writer, even without the backup setting. Of the clone and the
  original, the first to upload a commit keeps the backup.
- A writer that was rolled back, as by `recover` or a volume snapshot, starts and reports an error.
  So does a writer that was replaced. That writer notices the takeover at its next upload, or within
  about a minute. With `auto_restore`, it does so within `interval_s`, and hands the backup over.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.format_names import as_declared, is_built_in, without_version
from dengine_sm.errors import StorageFormatError
from dengine_sm.files import read_file, storage_errors, write_file

if TYPE_CHECKING:
    from dengine_sm.node._backup.layout import Branch

NOTE_FILE = ".backup"
GONE = (
    "the records under branches/ are gone: is a volume not mounted? To begin a new backup, name an "
    "empty target; for the same one, first start with the backup off"
)
_IF_MOVED = "if it was moved and replaces that one, stop it, and run 'dengine-sm keep-backup' on it"


@attrs.frozen
class Note:
    """What a data directory remembers about its backup, in the file `.backup`."""

    target: str = ""
    """The path or URL of the directory's backup, without secrets; empty if it has no backup."""
    token: str = ""
    """A random id of the data directory, which together with `place` makes up `Branch.owner`."""
    place: str = ""
    """The inode numbers of the data directory and of its log. A copy of the directory has other
    numbers, and so is recognized as a copy.
    """
    has_branch: bool = False
    """Whether the directory has written to the target, so that an empty target means a loss."""
    refusal: str = ""
    """Why the directory may not write to the target; empty if it may. A refusal is final for this
    target, because the node may since have purged log entries that the backup lacks.
    """
    behind_since_ms: int = 0
    """The wall-clock time at which the backup last had all entries, while the backup is failing;
    otherwise 0. It is stored so that a restarted node reports the whole lag.
    """
    may_take_over: bool = False
    """Whether this directory may take the backup over from another data directory. Only the
    operator knows that the other directory's node has stopped for good, and says so, as with
    `restore --take-over`.
    """
    backup_id: str = ""
    """The id of the backup that the directory was restored from; empty for any other source."""
    parent: int = 0
    fork: int = 0
    """The log index that the directory was restored to, in the backup's branch number `parent`."""
    end: Sequence[int] = ()
    """Where the backup ended when this directory was restored from it, as `(branch, log index)`. If
    the backup has grown since, its writer may still run, so the directory may not take it over. It
    is empty if the operator restored an earlier point on purpose, which skips that check.
    """

    @property
    def owner(self) -> str:
        """The text that identifies this data directory in the branches that it writes."""
        return f"{self.token}-{self.place}"

    def with_target(self, target: str) -> Note:
        """Return a copy of this note with a new target, without the facts about the old target."""
        return attrs.evolve(self, target=target, has_branch=False, refusal="", behind_since_ms=0)


def place_of(directory: Path) -> str:
    """Return the inode numbers of a data directory and its log, which tell it from its copies.

    Device numbers are left out, because they change with a reboot or a mount.
    """
    with storage_errors(directory, "open"):
        return f"{directory.stat().st_ino}-{(directory / 'log').stat().st_ino}"


def read_note(directory: Path) -> Note:
    """Read what a data directory remembers about its backup; an empty `Note` without the file.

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
    """Durably replace the file in which a data directory remembers its backup."""
    write_file(directory / NOTE_FILE, encode([1, attrs.asdict(note)]))


def takeover_note(
    source: Branch | None, index: int, *, goes_back: bool, is_restorable: bool = True
) -> Note:
    """Return the note with which a restored directory may replace the writer of a backup.

    Args:
        source: the branch that the directory was restored from; None for any other source.
        index: the log index that the directory was restored to.
        goes_back: whether the operator has chosen to abandon the commits after `index`.
        is_restorable: whether `source` leads to the state at `index`. If not, the directory's new
            branch has no parent branch.
    """
    if source is None:
        return Note(may_take_over=True)
    end = () if goes_back else (source.number, index)
    note = Note(may_take_over=True, backup_id=source.backup_id, end=end)
    return attrs.evolve(note, parent=source.number, fork=index) if is_restorable else note


@attrs.frozen
class Seen:
    """The facts about a backup target from which `decide` tells whether a directory may write.

    A fact that was not looked up keeps its default value. The defaults never forbid writing.
    """

    outage: str = ""
    """Why the target could not be read."""
    has_objects: bool = False
    """Whether the target has any object of a backup; this matters only if `newest` is None."""
    newest: Branch | None = None
    end: tuple[int, ...] = ()
    """How far the backup reaches according to the names of its objects, as `(branch, log index)`.
    It is compared with `Note.end`, to notice that the backup has grown since a restore.
    """
    foreign_index: int | None = None
    """The log index of an entry that the directory's branch of the backup has and the local log
    lacks; None if there is no such entry.
    """
    has_gap: bool = False
    """Whether the local log was purged beyond the end of the directory's own branch."""


class Verdict(Enum):
    """What a directory does with a backup."""

    CONTINUE = "append to the newest branch"
    BRANCH = "open a new branch"
    REFUSE = "write nothing, whatever happens later"
    WAIT = "keep the log, and ask the target again"


@attrs.frozen
class Decision:
    """Says whether a data directory may write a backup, and why it is refused or has to wait."""

    verdict: Verdict
    reason: str = ""


def decide(
    note: Note,
    seen: Seen | None,
    *,
    empty_dir: Path | None = None,
    place: str = "",
    format: str | None = None,
) -> Decision:
    """Decide whether a data directory may write a backup, and where.

    Args:
        note: what the directory remembers about its backup.
        seen: the facts about the target; None if the target has not been asked.
        empty_dir: the directory's path, if it held nothing at this start.
        place: the directory's present inode numbers, if they were looked up; see `Note.place`.
        format: the format of the directory's state machine; None until that is open.
    """
    if place not in ("", note.place):
        return _refuse(
            f"this is a copy of the directory that is backed up to {note.target}; {_IF_MOVED}"
        )

    if note.refusal:
        return _refuse(note.refusal)
    if seen is None:
        return Decision(Verdict.WAIT)
    if empty_dir is not None:
        return _for_empty_directory(empty_dir, note.target, seen)
    if seen.outage:
        return Decision(Verdict.WAIT, seen.outage)

    if seen.newest is None:
        is_gone = note.has_branch or seen.has_objects
        return Decision(Verdict.WAIT, GONE) if is_gone else Decision(Verdict.BRANCH)

    if seen.newest.owner != note.owner:
        return _for_takeover(note, seen.newest, seen.end, format)

    if seen.foreign_index is not None:
        return _refuse(
            f"the backup has an entry at log index {seen.foreign_index} that is missing here, so "
            "this directory is an older copy, or has lost entries"
        )

    return Decision(Verdict.BRANCH if seen.has_gap else Verdict.CONTINUE)


def restore_command(target: str, path: Path) -> str:
    """Return the command that replaces a lost data directory."""
    return shlex.join(["dengine-sm", "restore", target, "--target", str(path), "--take-over"])


def _for_empty_directory(path: Path, target: str, seen: Seen) -> Decision:
    """Decide whether a node may start on an empty data directory, and begin a backup.

    The directory may be empty because a disk was lost. So the start is refused if the target has a
    backup or cannot be read. Otherwise a service that had data would go on without it.
    """
    if seen.outage:
        return _refuse(
            f"{path}: is empty, and its backup cannot be checked, so this may be a lost disk: "
            f"{seen.outage}"
        )

    if seen.has_objects or seen.newest:
        return _refuse(
            f"{path}: is empty, but {target} has a backup. If its writer has lost its disk and has "
            f"stopped, run: {restore_command(target, path)}\nA new service needs a target of its "
            "own. For a container without a lasting disk, set [backup] auto_restore"
        )

    return Decision(Verdict.BRANCH)


def _for_takeover(note: Note, newest: Branch, end: tuple[int, ...], format: str | None) -> Decision:
    if not note.may_take_over:
        reason = "another data directory writes this backup"
        if newest.owner.startswith(f"{note.token}-"):
            reason += f"; this one is a copy of it; {_IF_MOVED}"
        return _refuse(reason)

    if note.backup_id not in ("", newest.backup_id):
        return _refuse("this directory was restored from another backup")

    if note.end and end > tuple(note.end):
        return _refuse(
            "the backup has grown since this directory was restored; its writer may be live. To "
            "take over, stop it, and restore again, or move the directory again"
        )

    # A backup of 0.5.0 has a custom machine's format without the prefix that `format` may have.
    local_formats = () if format is None else (format, as_declared(format))
    if local_formats and without_version(newest.format) not in map(without_version, local_formats):
        reason = f"the backup has the format {newest.format!r}"
        if not (is_built_in(newest.format) or is_built_in(local_formats[0])):
            reason += (
                "; if the class was renamed, restore again, and start it once with "
                f"snapshot_format = {as_declared(newest.format)!r} before it uses readable_formats"
            )
        return _refuse(reason)

    return Decision(Verdict.BRANCH)


def _refuse(reason: str) -> Decision:
    return Decision(Verdict.REFUSE, reason)
