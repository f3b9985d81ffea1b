"""`restore --until`: a new data directory with the state of a point in time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._admin.restore import restore_range
from dengine_sm._backup.ownership import Note
from dengine_sm._backup.reader import DAMAGE, InContinuousBackup
from dengine_sm._base.inputs import printable
from dengine_sm._base.points_in_time import Moment, shown
from dengine_sm._history import replay
from dengine_sm._history import source as past
from dengine_sm.application._internal import admin
from dengine_sm.cli._history_options import Past
from dengine_sm.cli._output import progress_bar
from dengine_sm.errors import ConfigError
from dengine_sm.node._directory import stored_by


def rewind(
    source: Past,
    since: Moment | None,
    until: Moment | None,
    data_dir: Path,
    bump_revision: int | None,
    timers: Sequence[str],
    takes_over: bool,
) -> tuple[dict[str, Any], list[str], str]:
    """Fill a data directory; return the facts, lines about its tasks and timers, and its format."""
    path = source.path if isinstance(source.path, Path) else None
    if path and data_dir.resolve().is_relative_to(path.resolve()):
        raise ConfigError(f"--data-dir: expected a directory outside {path}")
    backend = stored_by(path) if path and path.is_dir() else ""
    with (
        source.log_range(None, until) as (log_range, scratch),
        progress_bar("restoring") as advance,
    ):
        last, lines = log_range.last, []
        goes_back = bool(until or source.branch)
        note = _note(log_range, goes_back, bool(bump_revision)) if takes_over else None
        when = shown(last.time_ms, until.zone if until else None) if last.time_ms else None
        facts: dict[str, Any] = {
            "data_dir": str(data_dir),
            "last_applied": last.index,
            "time": when,
        }
        if log_range.data_name is not None:
            try:
                log_range, pending = _pending_after(log_range, timers, scratch, advance)
                facts, lines = facts | pending, _described(pending)
            except replay.NeedsCodeError:
                if timers:
                    raise
                lines = ["its timers are not known: an earlier release wrote it"]
        elif timers:
            text = f"expected the data of a Machine, observed the format {log_range.format!r}"
            raise ConfigError(text)
        if bump_revision:
            log_range = _bumped(log_range, bump_revision, scratch)
        try:
            restore_range(log_range, data_dir, backend, advance, since or past.OLDEST, note)
        except DAMAGE as exc:
            if source.continuous and log_range.snapshot:  # the entries after it were read before
                index = log_range.snapshot.metadata.last_included.index
                exc.args = (f"{exc}. To restore with less history, add --since {index}",)
            raise
        if source.continuous:
            lines.insert(0, f"that is the state of {when or 'its last snapshot'}")
            lines.append(
                "it is not backed up until it starts with this target; stop the old writer first"
                if takes_over
                else "it is a copy, which this target refuses; to replace a lost directory, "
                "restore with --take-over, or give it an empty target"
            )
    return facts, lines, log_range.format


def _note(log_range: past.LogRange, goes_back: bool, is_bumped: bool) -> Note:
    """Let the directory take a backup over, but abandon commits only if that was asked for."""
    if not isinstance(log_range.source, InContinuousBackup):
        return Note(may_take_over=True)
    branch = log_range.source.branch_at(index := log_range.last.index)
    end = () if goes_back else (branch.number, index)
    note = Note(may_take_over=True, backup_id=branch.backup_id, end=end)
    return note if is_bumped else attrs.evolve(note, parent=branch.number, fork=index)


def _pending_after(
    log_range: past.LogRange, timers: Sequence[str], scratch: Path, report: replay.Report
) -> tuple[past.LogRange, dict[str, list[dict[str, Any]]]]:
    """Add an entry that cancels some timers; also return the tasks and timers that are left."""
    with replay.empty_rows(scratch, report) as rows:
        replay.replay(rows, log_range.snapshot, log_range.blocks())
        rows.require_complete()
        try:
            added = [admin.cancelling(rows, timers)] if timers else []
        except ValueError as exc:
            raise ConfigError(f"--cancel-timer: {exc}") from None
        replay.replay(rows, None, added)
        longer = attrs.evolve(log_range, blocks=lambda: chain(log_range.blocks(), added))
        return longer, admin.pending_in(rows)


def _bumped(log_range: past.LogRange, amount: int, scratch: Path) -> past.LogRange:
    from dengine_sm._admin.restore import with_bumped_revision

    if not log_range.is_key_value:
        text = f"--bump-revision: expected keys and values, observed {log_range.format!r}"
        raise ConfigError(text)
    replayed = replay.keys_at(log_range, scratch)
    snapshot = with_bumped_revision(replayed, amount, scratch / "bumped", is_entry=False)
    last_ms = log_range.last.time_ms
    # The entries of the source do not lead to this state, so it continues no history.
    return attrs.evolve(
        log_range, snapshot=snapshot, blocks=lambda: iter(()), snapshot_ms=last_ms, source=None
    )


def _described(pending: dict[str, list[dict[str, Any]]]) -> list[str]:
    lines = [
        f"  {count} x {kind[:-1]} {printable(name)}"
        for kind, found in pending.items()
        for name, count in Counter(one["name"] for one in found).most_common()
    ]
    if not any(chain(*pending.values())):
        return ["no task or timer would run again"]
    head = "these were pending then, and run there even if they have run since; --json lists each:"
    advice = "timers that are due run at the start, unless you restore with --cancel-timer ID"
    return [head, *lines, advice, "to keep the tasks from running, set [node] run_tasks = false"]
