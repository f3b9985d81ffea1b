"""A node's data directory: its lock, and whether the stored state can be used again.

The directory has these files and folders:

LOCK           held while a node runs
CLUSTER_ID     identifies the store, unless its log is shared
STATE          which state is in use, and how it was left
MOVED          keeps nodes out; see `_tools/move.py`
RESTORING/     exists until `[backup] auto_restore` has filled the directory; has its downloads
STATES         the state directories that a node created; it deletes no others
.backup        the target of the continuous backup; see `node/_backup/ownership.py`
.answer-checksums  for a custom machine; see `_versions/replayed_answers.py`
.state-checksums   likewise, on a shared log; see `_versions/state_answers.py`
.options       which options of a plugin were set; see `noted_options.py`
.earlier-options   which were set before; see `node/_backup/earlier_options.py`
.elapsed       a custom machine's elapsed time at the last start or stop; see `log/_elapsed.py`
.conversion    exists until a host has the common state; see `unpublished_conversion.py`
.last-copy     keeps a cache from expiring; see `_start/cache_expiry.py`
.connect/      has the retention; see `log/_stored_retention.py`
state-<n>/     private to the state machine
log/           private to the commit log
snapshots/     see `snapshots/__init__.py`

The directory, `log/` and `snapshots/` may each be a mount point or a symbolic link. A node ignores
files that it did not create, such as `lost+found`, and does not delete them. When it deletes an old
snapshot, it moves such files to `snapshots/kept-from-...`. It leaves an old snapshot or state in
place if that is a link or a mount point.

LOCK has the process id. The following files are CBOR with a CRC-32. Brackets show a CBOR array,
and the number before a colon or at the start of an array is the version of the file's format:

    STATE       1: [state directory, backend, closed, boot id, device, inode, machine format, term,
                   index]; any later version begins with its number
                2: [2, the fields of version 1, session table], once a session was used. A start
                   replays the log from the table's index to that of the state.
                3: [3, the fields of version 2, the version that has opened the files], until a
                   custom machine's version entry is applied
    STATES      [1, [name, ...]]
    CLUSTER_ID  [1, id]; a node creates a random id if the file is missing or damaged. A cluster
                derives its id from the name and the identity of its shared log.
    .backup     [1, {field: value}]: the target, and the identity of its writer
    .options    [1, backend, [name, ...]], only for the backend of a plugin
    state-<n>/STATE_ID  [id, backend, device, inode], only for a state on a server

Three files are hints that may be deleted. TIMER has the id of the running timer and its count of
attempts. TASKS has the running tasks, and how often the process has died during each. The third is
.answer-checksums, which a node replaces if it has another version.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.system.platform import boot_id as _boot_id
from dengine_sm._base.system.shortage import is_shortage, matching, suppress_unless_shortage
from dengine_sm.contract import LogId, Survives
from dengine_sm.errors import DataLossError, StateDivergenceError, StorageError, StorageFormatError
from dengine_sm.files import IDENTITY_FILE as _STATE_ID
from dengine_sm.files import (
    DirectoryLock,
    identity_of,
    is_clutter,
    is_copy,
    make_directory,
    read_file,
    remove_directory,
    storage_errors,
    sync_path,
    write_file,
)
from dengine_sm.log import _stored_retention
from dengine_sm.log._elapsed import ELAPSED
from dengine_sm.log._embedded import is_unfinished, segment_paths
from dengine_sm.node._backup import earlier_options
from dengine_sm.node._backup.ownership import NOTE_FILE, restore_command
from dengine_sm.node._state.reuse import Files, why_not_kept, why_untrusted
from dengine_sm.node._versions.replayed_answers import ANSWERS
from dengine_sm.node._versions.state_answers import STATE_ANSWERS
from dengine_sm.snapshots import SnapshotStore, unknown_version
from dengine_sm.storage._descriptors import sync_state

MOVED = "MOVED"
_RESTORING = "RESTORING"
OPTIONS = ".options"
DIVERGED = ".diverged"
"""The name of the file that records a diverged state."""
CONVERSION = ".conversion"
"""The name of the file that marks a state as an unpublished conversion."""
LAST_COPY = ".last-copy"
"""The name of an empty file in a cache whose last node has found data missing on the servers."""
_NO_PLACE = "", 0, 0
"""The boot id, device and inode in the record of a state that holds an unconfirmed replay.

Every release rebuilds an open state that is not in its recorded place.
"""


@attrs.frozen
class _Record:
    """The content of the file STATE, which says which state is in use and how it was left.

    It is stored as version 3 if it has `opened_by`, else as 2 if it has `sessions`, else as 1.
    """

    name: str
    backend: str
    was_closed: int
    boot_id: str
    device: int
    inode: int
    format: str = ""
    """The machine's snapshot format, such as `wallet/2`.

    For a custom machine, this is the version under which the state's last entry was written. During
    an upgrade, that may be older than the version of the running code.
    """
    term: int = 0
    index: int = 0
    """The log index that the state had reached when this was last recorded; `term` is that entry's
    term. The state may have applied more entries since.
    """
    sessions: bytes = attrs.field(default=b"", kw_only=True)
    """The packed table of a custom machine's client sessions; empty if none was ever opened.

    The table may be older than the stored state, but never newer. A start updates it from the log.
    """
    opened_by: str = attrs.field(default="", kw_only=True)
    """The version of a custom machine that has opened the state's files during an unfinished
    upgrade; otherwise empty.

    The new code may already have changed the files, although `format` still names the old version.
    """


class DataDirectory:
    """Locks the data directory of a node, and keeps its record of which state is in use."""

    def __init__(self, path: Path, *, is_cache: bool = False) -> None:
        self.path = path
        # The cache directory of a shared log may be deleted while a node runs, and a second node
        # may begin at the same path. So a cache numbers its state directories from a random start,
        # and the first node cannot write into the state of the second.
        self._before_first = secrets.randbelow(10**9) if is_cache else 0
        self.log = path / "log"
        self.snapshots = path / "snapshots"
        self.is_new = False
        """Whether the directory held nothing when it was opened."""
        self.is_restored = False
        """Whether `restore` or `recover` has filled the directory, and no node has started on it
        since.
        """
        self._lock = DirectoryLock(path)
        self._is_locked = False
        self._record: _Record | None = None
        self._deleting = threading.Lock()
        """Held while old snapshots are deleted, which a rebuild and a snapshot may do at once."""

    def open(self, require_data: bool, *, ignores_move: bool = False) -> None:
        """Lock the directory, and find out which state is in use.

        Raises:
            DataLossError: the directory is empty, and `require_data` is set.
            StorageError: another node uses the directory, its data was moved, or the disk refused.
        """
        with storage_errors(self.path, "open"):
            self.check_required(require_data)
            self._create_and_lock()
            if not ignores_move:
                self.refuse_moved()
            # This is decided under the lock, because another node may have filled the directory.
            self.is_new = self.is_empty()
            if self.is_new:  # `rm -r DATA/*` skips names that begin with a dot
                for name in (OPTIONS, earlier_options.FILE, ELAPSED, CONVERSION):
                    (self.path / name).unlink(missing_ok=True)

            has_run = self.states() or (self.path / "CLUSTER_ID").exists()
            self.is_restored = (self.log / "SYNCED").exists() and not has_run
        self._find_state()

    def _create_and_lock(self) -> None:
        if not self._is_locked:
            make_directory(self.path)
            # A node that was killed may have created the directory without syncing its parent. A
            # parent that this user cannot open is taken to need no such sync.
            with suppress(PermissionError):
                sync_path(self.path.parent)
            self._lock.acquire()
            self._is_locked = True

    def is_unfilled(self) -> bool:
        """Tell whether the directory is empty, or holds only an unfinished restore."""
        # Emptiness is checked first. A restore creates its marker before any data, so a restore
        # that another process begins between the two checks is not taken for data.
        return self.is_empty() or self._is_half_restored()

    def _is_half_restored(self) -> bool:
        # Once a node has run here, a directory with the name RESTORING is the user's own.
        return os.path.isdir(self.path / _RESTORING) and not os.path.exists(
            self.path / "CLUSTER_ID"
        )

    def lock_if_unfilled(self) -> bool:
        """Tell whether the directory is empty or half restored; if so, lock it until `close`."""
        with storage_errors(self.path, "open"):
            if not self.is_unfilled():
                return False
            self._create_and_lock()
            return self.is_unfilled()

    @contextmanager
    def restoring(self) -> Iterator[Path]:
        """Mark the directory as half restored during a block, and yield a scratch directory.

        If the block raises, what it has restored is deleted.
        """
        marker = self.path / _RESTORING
        with storage_errors(self.path, "restore"):
            make_directory(marker)
            self.discard_restored()
            scratch = marker / "scratch"
            remove_directory(scratch)
            scratch.mkdir()
            try:
                yield scratch
            except BaseException:
                self.discard_restored()
                sync_path(self.path)
                remove_directory(marker)
                raise

            # The marker's removal is synced before the node commits anything. If the marker came
            # back after a crash, a repeated restore would discard those commits.
            remove_directory(marker)
            sync_path(self.path)

    def discard_restored(self) -> None:
        """Delete what a restore has written into the directory, which was empty before."""
        store = SnapshotStore(self.snapshots)
        for path in (*segment_paths(self.log), self.log / "SYNCED"):
            path.unlink(missing_ok=True)

        for path in (*self.path.glob("log-????????.new"), *store.paths()):
            remove_directory(path)

        store.open()
        # `snapshots/` may be a link or a mount point, or have other programs' files.
        with suppress(OSError):
            store.directory.rmdir()

        for name in ("STATE", NOTE_FILE, OPTIONS, earlier_options.FILE):
            (self.path / name).unlink(missing_ok=True)

        _stored_retention.StoredRetention(self.path).delete()
        self._record = None

    def check_required(self, require_data: bool, backup: str = "") -> None:
        """Raise `DataLossError` if `require_data` is set and the directory is empty.

        If `backup` names a target, the error says how to restore the directory from there.
        """
        if require_data and self.is_empty():
            text = (
                f"{self.path}: holds no data, but [node] require_data is set: is a volume not "
                "mounted? Nothing was changed"
            )
            if backup:
                text += ". If the disk is lost and its node has stopped, run: "
                text += restore_command(backup, self.path)
            raise DataLossError(text, path=self.path)

    def open_to_read(self) -> None:
        """Keep nodes out of the directory, and find out which state is in use; write nothing.

        Raises:
            DataLossError: the directory is empty.
            StorageError: a node uses the directory, or the disk refused.
        """
        self.refuse_empty()
        self._lock.acquire(is_reader=True)
        self._find_state()

    def refuse_moved(self) -> None:
        """Raise `StorageError` if the directory is half restored, or its data was moved away."""
        if self._is_half_restored():
            raise StorageError(
                f"{self.path}: its restore has not finished. Empty it, or start with its backup "
                "and [backup] auto_restore",
                path=self.path,
            )
        if os.path.exists(self.path / MOVED):
            reason = read_file(self.path / MOVED).decode().partition("\n")[0]
            raise StorageError(f"{self.path}: {reason}", path=self.path)

    def note_divergence(self, error: StateDivergenceError) -> None:
        """Record that this node's state differs from that of other nodes, and so block any start.

        A start would overwrite the state with the other nodes' snapshot, although this state may be
        the correct one.
        """
        with suppress(StorageError):
            write_file(self.path / DIVERGED, encode([str(error), *attrs.astuple(error.log_id)]))

    def keep_as_last_copy(self) -> None:
        """Keep a locked cache with data from expiring, until `let_expire` is called."""
        with suppress(OSError):  # a cache may be deleted at any time
            if self._is_locked and not self._lock.is_replaced() and not self.is_empty():
                (self.path / LAST_COPY).touch(0o600)

    def let_expire(self) -> None:
        """Undo `keep_as_last_copy`, because the servers have all data of this cache."""
        with suppress(OSError):
            (self.path / LAST_COPY).unlink()

    def refuse_diverged(self) -> None:
        """Raise the error that `note_divergence` has recorded, if any."""
        file = self.path / DIVERGED
        if os.path.exists(file):
            text, term, index = decode(read_file(file))
            advice = f"No node starts in {self.path} while it has the file {DIVERGED}"
            raise StateDivergenceError(f"{text}. {advice}", log_id=LogId(term, index))

    def refuse_empty(self) -> None:
        """Raise `DataLossError` if the directory holds no data."""
        with storage_errors(self.path, "open"):
            if self.is_empty():
                text = f"{self.path}: holds no data, expected a node's directory"
                raise DataLossError(text, path=self.path)

    def _find_state(self) -> None:
        # If the file STATE is missing or damaged, the oldest state is the one that was in use,
        # because a state is kept until another has taken its place.
        states = self.states()
        self._record = _Record(states[0].name, "", 0, "", 0, 0) if states else None
        self._record = _read_record(self.path) or self._record

    def is_empty(self) -> bool:
        """Tell whether the directory holds no data, or does not exist."""
        return not self.path.is_dir() or not any(map(self._is_data, self.path.iterdir()))

    def _is_data(self, path: Path) -> bool:
        if path in (self.log, self.snapshots) and path.is_dir():  # it may be an empty volume
            return any(
                self._is_data(child) and not is_unfinished(child) for child in path.iterdir()
            )
        return not (path.name == "LOCK" or path.suffix in (".new", ".tmp") or is_clutter(path.name))

    def close(self) -> None:
        """Release the lock."""
        self._lock.release()
        self._is_locked = False

    def cluster_id(self) -> int:
        """Return the id in the file CLUSTER_ID; create one if the file is missing or damaged."""
        path = self.path / "CLUSTER_ID"
        with suppress_unless_shortage(StorageError, ValueError):
            match decode(read_file(path)):
                case [1, int(number)]:
                    return number
        number = secrets.randbits(63) or 1
        with suppress(StorageError):  # a full disk must not keep the node from serving reads
            write_file(path, encode([1, number]))
        return number

    # The state

    def states(self) -> list[Path]:
        """Return the state directories that a node has created, the oldest first.

        Other programs' directories may have names like `state-1` too, and are left out.
        """
        listed = self._listed()
        paths = [
            path
            for path in matching(self.path, "state-*")
            if path.name[6:].isdecimal()
            and (path.name in listed or path == self.state or os.path.exists(path / _STATE_ID))
        ]
        return sorted(paths, key=_number_of)

    def _listed(self) -> list[str]:
        with suppress_unless_shortage(StorageError, ValueError):
            match decode(read_file(self.path / "STATES")):
                case [1, list(names)]:
                    return names
        return []

    def _list(self, states: list[Path]) -> None:
        names = [path.name for path in states]
        if names != self._listed():
            write_file(self.path / "STATES", encode([1, names]))

    @property
    def state(self) -> Path | None:
        """The directory of the state in use."""
        return self.path / self._record.name if self._record else None

    @property
    def format(self) -> str:
        """The format of the snapshots of the machine that was used last; empty if unknown."""
        return self._record.format if self._record else ""

    @property
    def state_format(self) -> str:
        """The version of the code that has last opened the state; empty if unknown."""
        return (self._record.opened_by or self._record.format) if self._record else ""

    @property
    def sessions(self) -> bytes:
        """The saved session table; empty bytes if the state in use has never had a session."""
        return self._record.sessions if self._record else b""

    @property
    def reached(self) -> LogId:
        """The id of the last entry that the file STATE records as applied; the state may be later.

        If the log ends before this entry, the log has lost committed entries.
        """
        return _reached(self._record)

    def has_files_of_another(self, backend: str) -> bool:
        """Tell whether the stored state has files of a backend other than `backend`.

        A node with `backend` replaces such a state.
        """
        record = self._record
        if record is None or record.backend in ("", backend):
            return False
        return bool(matching(self.path, f"{record.name}/*"))

    @property
    def was_closed(self) -> bool:
        """Whether a node has stopped cleanly on the stored state, and none has opened it since."""
        return self._record is not None and bool(self._record.was_closed)

    def why_not_reusable(
        self, backend: str, survives: Survives, needs_identity: bool
    ) -> str | None:
        """Return why the stored state's files cannot be used; None if they can. See `reuse.py`."""
        record = self._record
        reason = why_not_kept(record.backend if record else None, backend, survives)
        if record is None or reason:
            return reason
        return why_untrusted(self._files_of(record, needs_identity), survives)

    def _files_of(self, record: _Record, needs_identity: bool) -> Files | None:
        path = self.path / record.name
        if not path.is_dir():
            return None

        lacks_identity = is_copy(path) or (needs_identity and identity_of(path) is None)
        status = path.stat()
        return Files(
            has_identity=not lacks_identity,
            has_unconfirmed_replay=(record.boot_id, record.device, record.inode) == _NO_PLACE,
            was_closed=bool(record.was_closed),
            is_in_place=(status.st_dev, status.st_ino) == (record.device, record.inode),
            is_same_boot=bool(record.boot_id) and record.boot_id == _boot_id(),
        )

    def was_opened_since_boot(self) -> bool:
        """Tell whether a node has opened this state since the last boot, and has not closed it.

        That node still runs or was killed. A copy of the state's files does not count.
        """
        with suppress(OSError, StorageError):
            if (record := _read_record(self.path)) and record.boot_id and not record.was_closed:
                place = _place_of(self.path / record.name)
                return place == (record.boot_id, record.device, record.inode)
        return False

    def readable_state(self, backend: str, survives: Survives, needs_identity: bool) -> Path:
        """Return the directory of the state in use, for a process that only reads it; take no lock.

        Raises:
            StorageError: the stored state cannot be trusted or used, as after a change of backend.
        """
        self._record = _read_record(self.path)
        reason = self.why_not_reusable(backend, survives, needs_identity)
        if reason or self.state is None:
            raise StorageError(f"{self.path}: cannot read the state: {reason}", path=self.path)
        return self.state

    def new_state(self, discard: Callable[[Path], None]) -> Path:
        """Create and return an empty directory for a new state.

        First, `discard` is called to delete each state directory other than the one in use.
        """
        self.discard_others(discard)
        existing = filter(None, [self.state, *self.states()])
        highest = max(map(_number_of, existing), default=self._before_first)
        path = self.path / f"state-{highest + 1}"
        while os.path.lexists(path):
            path = path.with_name(f"state-{_number_of(path) + 1}")

        # The name is added to STATES before the directory exists, so a crash leaves only a harmless
        # name. In the other order, it would leave a directory that no node may delete.
        self._list([*self.states(), path])
        with storage_errors(path, "create"):
            path.mkdir(mode=0o700)
        return path

    def discard_others(self, discard: Callable[[Path], None]) -> None:
        """Delete every state directory but the one in use, by calling `discard` on each."""
        self._require_in_place()
        with storage_errors(self.path, "delete an old state"):
            for path in self.states():
                if path != self.state:
                    discard(path)
        # The states leave the file STATES only once they are gone, so that an interrupted deletion
        # is finished later.
        with suppress(StorageError):  # the next start repeats it
            self._list(self.states())

    def delete_snapshots(self, delete: Callable[[], int]) -> int:
        """Call a function that deletes old snapshots, and return its result.

        Raises:
            StorageError: the directory was a cache and has been deleted, so its path may now belong
                to another node.
        """
        with self._deleting:
            self._require_in_place()
            return delete()

    def use_state(
        self,
        path: Path,
        backend: str,
        format: str = "",
        sessions: bytes = b"",
        opened_by: str = "",
        *,
        is_trusted: bool = True,
    ) -> None:
        """Record durably in the file STATE that the state at `path` is in use, and is open."""
        place = _place_of(path) if is_trusted else _NO_PLACE
        term, index = attrs.astuple(self.reached)
        record = _Record(path.name, backend, 0, *place, format, term, index, sessions=sessions)
        self._write(record if opened_by == format else attrs.evolve(record, opened_by=opened_by))

    def set_trusted(self, is_trusted: bool) -> None:
        """Record durably whether the open state may be reused after a crash; see `_NO_PLACE`."""
        if (record := self._record) is not None:
            boot_id, device, inode = _place_of(self.path / record.name) if is_trusted else _NO_PLACE
            self._write(attrs.evolve(record, boot_id=boot_id, device=device, inode=inode))

    def expect(self, backend: str, format: str) -> None:
        """Record which backend and format a freshly restored directory is meant for.

        The directory has no state yet. The first node that starts on it builds the state.
        """
        self._write(_Record("state-0", backend, 0, "", 0, 0, format))

    def note_reached(self, applied: LogId) -> None:
        """Record that the state in use has applied an entry."""
        if self._record is not None:
            self._write(attrs.evolve(self._record, **attrs.asdict(applied)))

    def mark_closed(self, applied: LogId, sessions: bytes = b"") -> None:
        """Sync the state in use, and record that it was closed."""
        if self._record is not None:
            # The sync comes first: a closed state is trusted even after a power failure.
            try:
                with storage_errors(self.path / self._record.name, "sync"):
                    sync_state(self.path / self._record.name)
            except StorageError as exc:
                # After a failed sync, a second one would report success although data is missing.
                # So the state is recorded as not sound, and the next start rebuilds it.
                # After a lack of resources, the state stays recorded as open, as after a kill.
                if not is_shortage(exc):
                    self._write(attrs.evolve(self._record, backend=""))
                raise

            self._write(
                attrs.evolve(self._record, was_closed=1, sessions=sessions, **attrs.asdict(applied))
            )

    def _require_in_place(self) -> None:
        if self._before_first and self._lock.is_replaced():
            raise StorageError(f"{self.path}: was deleted while the node ran", path=self.path)

    def _write(self, record: _Record) -> None:
        self._require_in_place()
        *fields, sessions, opened_by = attrs.astuple(record)
        if opened_by:
            fields = [3, *fields, sessions, opened_by]
        elif sessions:
            fields = [2, *fields, sessions]
        write_file(self.path / "STATE", encode(fields))
        self._record = record


def hand_to_owner(data_dir: Path) -> None:
    """If this process is root, give the node's root-owned files to the directory's owner."""
    owner = data_dir.stat()
    if os.geteuid() or not owner.st_uid:
        return
    digits = "[0-9]" * 20
    names = ["LOCK", "STATE", "STATES", ".backup", "log", "log/SYNCED", f"log/{digits}.log"]
    names += ["snapshots", f"snapshots/{digits}-{digits}", f"snapshots/{digits}-{digits}/*"]
    names += [_stored_retention.FOLDER, *_stored_retention.FILES]
    for pattern in (*names, ANSWERS, STATE_ANSWERS, OPTIONS, earlier_options.FILE, ELAPSED):
        for path in data_dir.glob(pattern):
            if not path.lstat().st_uid:
                with storage_errors(path, "change the owner"):
                    os.lchown(path, owner.st_uid, owner.st_gid)


def stored_by(data_dir: Path) -> str:
    """Return the name of the backend that a node's state was stored by; empty if unknown."""
    record = _read_record(data_dir)
    return record.backend if record else ""


def is_only_restored(data_dir: Path) -> bool:
    """Tell whether a directory has no state that a node has built, as just after a restore.

    That includes a directory whose file STATE is missing or damaged.
    """
    record = _read_record(data_dir)
    return record is None or (record.name, record.inode) == ("state-0", 0)


def reached_in(data_dir: Path) -> LogId:
    """Return the id of the last entry that a directory's file STATE records as applied.

    This takes no lock. The state may have applied further entries since.
    """
    return _reached(_read_record(data_dir))


def _reached(record: _Record | None) -> LogId:
    return LogId(record.term, record.index) if record else LogId.ZERO


def _read_record(data_dir: Path) -> _Record | None:
    """Read the file STATE; return None if it is missing or damaged, and refuse a later version."""
    path = data_dir / "STATE"
    content = b""
    with suppress_unless_shortage(StorageError, ValueError, TypeError):
        content = read_file(path)
        match decode(content):
            case [str(name), *rest] if name.startswith("state-") and name[6:].isdigit():
                return _Record(name, *rest)
            case [2, str(name), *rest, bytes(sessions)]:
                return _Record(name, *rest, sessions=sessions)
            case [3, str(name), *rest, bytes(sessions), str(opened_by)]:
                return _Record(name, *rest, sessions=sessions, opened_by=opened_by)

    if content:
        raise StorageFormatError(unknown_version(path, content), path=path)
    return None


def _place_of(state: Path) -> tuple[str, int, int]:
    status = state.stat()
    return _boot_id(), status.st_dev, status.st_ino


def _number_of(state: Path) -> int:
    return int(state.name[6:])
