"""Moves a node's data from a directory to a new shared log, or from a shared log to a directory.

The file `MOVED` keeps nodes out of a directory whose data is elsewhere, or not complete yet. Its
first line is the reason that such a node reports. Its second line is JSON, by which a repeated move
finds where the earlier attempt stopped.

A shared log whose data has moved is sealed instead: it gets a last record that no node reads past.
`restore --take-over` ends a shared log in the same way.

To *seed* a new shared log is to give it a snapshot after which its entries begin.
"""

from __future__ import annotations

import filecmp
import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._tools.history.shared_log import OnServers, on_servers, unopened_log
from dengine_sm._tools.history.source import OLDEST, InDirectory, LogPosition, LogRange, range_of
from dengine_sm._tools.restore import restore_range, seed_log, wait_for_term
from dengine_sm._tools.temporary_node import TEMPORARY_NAME
from dengine_sm._tools.verify import verify_directory
from dengine_sm.config import NodeConfig
from dengine_sm.contract import LogId
from dengine_sm.errors import CommitLogError, DEngineError, SnapshotError, StorageError
from dengine_sm.files import read_file, remove_directory, storage_errors, sync_path, write_file
from dengine_sm.log._stored_retention import StoredRetention
from dengine_sm.node._backup.ownership import NOTE_FILE
from dengine_sm.node._state.carried_files import delete_notes
from dengine_sm.node._state.data_directory import MOVED, DataDirectory, hand_to_owner
from dengine_sm.node._state.noted_options import options_in, write_options
from dengine_sm.node._versions.replayed_answers import ANSWERS
from dengine_sm.snapshots import PublishedSnapshot

_FADE_S = 8.0
"""How long a move waits until a shared log lists no running nodes. A node stays on that list for a
while after it has stopped, but for less than this time.
"""
_FILLED = "log", "snapshots", "STATE"


def to_log(
    data_dir: Path, config: NodeConfig, scratch: Path, take: Callable[[], PublishedSnapshot]
) -> tuple[int, str]:
    """Seed a new shared log with a directory's data; return the last log index and the log's name.

    Args:
        data_dir: a data directory with the log `embedded`.
        config: names the shared log.
        scratch: an empty directory.
        take: returns a snapshot of all the data in the directory.

    Raises:
        DEngineError: the directory is in use, the log has data, or the move is not complete.
    """
    with closing(DataDirectory(data_dir)) as directory:
        # The directory's lock keeps nodes out until the file `MOVED` is written.
        directory.open_to_read()
        source = InDirectory(data_dir, is_copied=True)
        last_index = range_of(source, None, None).last.index
        earlier_move = _note_in(data_dir)

        # The snapshot comes first, so that a directory that cannot be read creates no log.
        snapshot = take()
        wait_for_term(snapshot)

        may_create = config.log.create and earlier_move is None
        with on_servers(config, scratch, may_create=may_create, may_be_filling=True) as log:
            name = log.name
            identity = log.identity
            if earlier_move is not None and earlier_move.get("log") != identity:
                raise StorageError(
                    f"{data_dir}: belongs to a move with another log, so its data may be outdated "
                    f"or incomplete; to move it all the same, delete {data_dir / MOVED}",
                    path=data_dir,
                )

            if (
                earlier_move
                and earlier_move["end"] == last_index
                and log.origin == LogId(*earlier_move["origin"])
            ):
                # An earlier attempt of this move has already seeded the log.
                _verify_seed(log, earlier_move["checksum"])
                return earlier_move["origin"][1], name

            if log.has_data():
                raise CommitLogError(f"{name} has data, expected a new log; nothing was changed")

            _require_no_nodes(log)
            log.reserve()

        # `MOVED` is written before the seed, so that the directory and the log never accept writes
        # at the same time.
        last = snapshot.metadata.last_included
        checksum = snapshot.metadata.checksum.hex()
        reason = (
            f"its data is moved to {name}: connect to that URL. If 'dengine-sm move' has not "
            f"finished, repeat it. To use this old copy again, delete the file {MOVED}"
        )
        origin = [last.term, last.index]
        _note(data_dir, reason, log=identity, end=last_index, origin=origin, checksum=checksum)

        new_log, _ = unopened_log(config, scratch / TEMPORARY_NAME / "log")
        run_in_new_loop(seed_log(new_log, snapshot))
        with on_servers(config, scratch, may_be_filling=True) as log:
            _verify_seed(log, checksum, snapshot)

        return last.index, name


def _verify_seed(log: OnServers, checksum: str, sent: PublishedSnapshot | None = None) -> None:
    """Download the snapshot that has seeded a log, and raise `SnapshotError` if it is not intact.

    Its checksum must equal `checksum`, and its files must equal those of `sent`, if that is given.
    Nothing is compared if the log's nodes have already replaced that snapshot.
    """
    if log.origin is None:
        raise SnapshotError(f"{log.name} has lost the snapshot that was moved there")
    if downloaded_snapshot := log.snapshot(log.origin):
        downloaded_snapshot.verify()
        names = [path.name for path in (sent or downloaded_snapshot).files()]
        equal_names = filecmp.cmpfiles(
            (sent or downloaded_snapshot).directory, downloaded_snapshot.directory, names, False
        )[0]
        if equal_names != names or downloaded_snapshot.metadata.checksum.hex() != checksum:
            raise SnapshotError(f"{log.name} returns other data than it was given; do not use it")


def to_directory(
    config: NodeConfig, data_dir: Path, scratch: Path, report: Callable[[int], object]
) -> tuple[LogRange, str]:
    """Fill a directory with the retained history of a shared log, and end that log for good.

    Returns:
        The history that was copied, and the name of the log.

    Raises:
        DEngineError: the log is in use, the directory has data, or the move is not complete.
    """
    with on_servers(config, scratch) as log:
        require_idle(log, data_dir)
        log_range = range_of(log, OLDEST, None)
        with replacing_log(log, data_dir, log_range, log_range.last, "move") as staging_dir:
            restore_range(log_range, staging_dir, "", report)

        return log_range, log.name


def require_idle(log: OnServers, data_dir: Path) -> None:
    """Raise unless a shared log has data and no live node, and a directory is free to replace it.

    Afterwards, `log` shows all that its last nodes have written.
    """
    _require_empty(DataDirectory(data_dir))
    if not log.has_data():
        raise CommitLogError(f"{log.name} has no data; nothing was changed")

    _require_no_nodes(log)
    log.refresh()


@contextmanager
def replacing_log(
    log: OnServers, data_dir: Path, copied: LogRange, end: LogPosition, act: str
) -> Iterator[Path]:
    """Yield a directory to fill; then verify it, seal the log, and move the copy into `data_dir`.

    Args:
        log: the log that the directory replaces, after `require_idle`.
        data_dir: a new or empty directory, or the one of an interrupted attempt.
        copied: the range that the caller restores into the yielded directory.
        end: where the log ended before the copy. If it has grown since, it is not sealed.
        act: what the operator has to repeat after a failure, such as "move".
    """
    with closing(DataDirectory(data_dir)) as directory:
        directory.open(require_data=False, ignores_move=True)
        _require_empty(directory)  # again, under the lock
        is_first_attempt = _note_in(data_dir) is None
        _note(data_dir, f"the {act} from {log.name} has not finished: repeat it", is_filling=True)

        staging_dir = data_dir / "move.tmp"
        with storage_errors(data_dir, "fill"):
            for name in ("STATE", NOTE_FILE):
                (data_dir / name).unlink(missing_ok=True)
            delete_notes(data_dir)
            # An interrupted move may have left these directories.
            for path in (staging_dir, directory.log, directory.snapshots):
                remove_directory(path)

            try:
                yield staging_dir
                _verify_copy(staging_dir, copied, act)
                _require_unused(log, end, act)
            except DEngineError:
                if is_first_attempt:  # the log is still open, so nothing has to be finished
                    remove_directory(staging_dir)
                    (data_dir / MOVED).unlink()
                raise

            # Sealing the log cannot be undone, so it waits until the copy is verified. It comes
            # before the deletion of `MOVED`, so that the directory and the log never accept writes
            # at the same time.
            log.seal()
            _require_unused(log, end, act)  # a write may have come just before the seal

            for name in (ANSWERS, NOTE_FILE):
                with suppress(FileNotFoundError):  # not every copy has these
                    (staging_dir / name).rename(data_dir / name)
            for name in _FILLED:
                (staging_dir / name).rename(data_dir / name)
            write_options(data_dir, options_in(staging_dir))
            StoredRetention(data_dir).inherit(StoredRetention(staging_dir).read())
            remove_directory(staging_dir)

            hand_to_owner(data_dir)
            sync_path(data_dir)
            (data_dir / MOVED).unlink()
            sync_path(data_dir)


def _require_empty(directory: DataDirectory) -> None:
    with storage_errors(directory.path, "open"):
        if not (directory.is_empty() or (_note_in(directory.path) or {}).get("is_filling")):
            text = "holds data, expected an empty directory or none; nothing was changed"
            raise StorageError(f"{directory.path}: {text}", path=directory.path)


def _verify_copy(data_dir: Path, log_range: LogRange, act: str) -> None:
    *_, last = findings = [*verify_directory(data_dir)]
    problems = [finding.problem for finding in findings if finding.problem]
    # A restore may have added an entry.
    if problems or last.last is None or last.last.index < log_range.last.index:
        problem = problems[0] if problems else f"it ends at {last.last}"
        raise StorageError(f"the copy is not sound: {problem}; repeat the {act}", path=data_dir)


def _require_unused(log: OnServers, end: LogPosition, act: str) -> None:
    log.refresh()
    if range_of(log, None, None).last != end or log.nodes():
        raise CommitLogError(f"a node has used {log.name} meanwhile; stop it, and repeat the {act}")


def _require_no_nodes(log: OnServers) -> None:
    deadline_s = time.monotonic() + _FADE_S
    while nodes := log.nodes():
        if time.monotonic() > deadline_s:
            names = ", ".join(sorted(node.name for node in nodes))
            raise CommitLogError(f"{log.name} is in use by {names}; stop them. Nothing was changed")
        time.sleep(0.25)


def _note(data_dir: Path, reason: str, **facts: object) -> None:
    write_file(data_dir / MOVED, f"{reason}\n{json.dumps(facts)}\n".encode())


def _note_in(data_dir: Path) -> dict[str, Any] | None:
    """Return the JSON in the file `MOVED`: None without that file, and `{}` if it is damaged."""
    path = data_dir / MOVED
    if not path.exists():
        return None
    with suppress(StorageError, ValueError, IndexError):
        return dict(json.loads(read_file(path).splitlines()[-1]))
    return {}
