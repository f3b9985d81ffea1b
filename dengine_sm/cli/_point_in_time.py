"""`restore` from a history: a new data directory with the state of a point in time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import click

from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._base.text.inputs import printable
from dengine_sm._base.text.points_in_time import Moment, shown
from dengine_sm._tools.history.shared_log import OnServers, on_servers
from dengine_sm._tools.history.source import LogRange, range_of
from dengine_sm._tools.move import replacing_log, require_idle
from dengine_sm._tools.restore import Pending, restore_point
from dengine_sm.cli._history_options import read_range
from dengine_sm.cli._output import MOVE_MIRRORS, progress_bar
from dengine_sm.cli._target import Target
from dengine_sm.errors import ConfigError
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.plugins._locations.parsing import Kind


def rewind(
    source: Target,
    branch: int | None,
    since: Moment | None,
    until: Moment | None,
    data_dir: Path,
    bump_revision: int | None,
    timers: Sequence[str],
    takes_over: bool,
    *,
    is_confirmed: bool,
) -> tuple[dict[str, Any], list[str]]:
    """Restore the state of `source` at `until` into the directory `data_dir`.

    Return the facts for `--json`, and lines of text about the pending tasks and timers. If
    `takes_over`, a shared log is sealed, for which the user is asked unless `is_confirmed`.
    """
    data = source.data()
    path = data.path if data.is_local else None
    if path and data_dir.resolve().is_relative_to(path.resolve()):
        raise ConfigError(f"--target: expected a directory outside {path}")

    if takes_over and data.kind is Kind.LOG:
        # The range is chosen afterwards, because a host that is stopping still changes the log.
        with temporary_directory() as scratch, on_servers(source.config(), scratch) as log:
            require_idle(log, data_dir)

    backend = stored_by(path) if path and path.is_dir() else ""
    with ExitStack() as stack:
        reading = read_range(source, None, until, branch, is_copied=True)
        log_range, scratch = stack.enter_context(reading)

        filled_dir = data_dir
        old_log = log_range.source if takes_over else None
        if isinstance(old_log, OnServers):
            filled_dir = stack.enter_context(_sealing(old_log, log_range, data_dir, is_confirmed))

        advance = stack.enter_context(progress_bar("restoring"))
        pending = restore_point(
            log_range,
            filled_dir,
            scratch,
            advance,
            backend=backend,
            since=since,
            timers=timers,
            bump_revision=bump_revision,
            takes_over=takes_over,
            goes_back=bool(until or branch),
        )

        last = log_range.last
        when = shown(last.time_ms, until.zone if until else None) if last.time_ms else None
        facts: dict[str, Any] = {
            "data_dir": str(data_dir),
            "last_applied": last.index,
            "time": when,
        }

        lines: list[str] = []
        if pending is not None:
            facts |= pending
            lines = pending_lines(pending, "restore with --cancel-timer ID")
        elif log_range.data_name is not None:
            lines = ["its timers are not known: an earlier release wrote it"]

        if source.kind is Kind.BACKUP:
            lines.insert(0, f"that is the state of {when or 'its last snapshot'}")
            lines.append(
                "it is not backed up until it starts with this backup; stop the old writer first"
                if takes_over
                else "it is a copy, which this backup refuses; to replace a lost directory, "
                "restore with --take-over, or give it an empty backup target"
            )

        if isinstance(old_log, OnServers):
            facts["sealed"] = old_log.name
            lines.append(f"{old_log.name} is sealed, so its hosts and mirrors refuse it")
            lines.append(f"once the service runs on its new location, {MOVE_MIRRORS}")

    return facts, lines


@contextmanager
def _sealing(
    log: OnServers, log_range: LogRange, data_dir: Path, is_confirmed: bool
) -> Iterator[Path]:
    """Yield the directory into which to restore a range; afterwards, seal the range's log."""
    end = range_of(log, None, None).last
    if not is_confirmed:
        prompt = f"{log.name} is sealed for good, so no host serves from it again. Go on?"
        click.echo("note: --yes answers the next question in a script", err=True)
        click.confirm(prompt, abort=True, err=True)

    with replacing_log(log, data_dir, log_range, end, "restore") as staging_dir:
        yield staging_dir


def pending_lines(pending: Pending, how_to_cancel: str) -> list[str]:
    """Describe the tasks and timers that a restored state will run."""
    lines: list[str] = []
    for kind, jobs in pending.items():
        counts = Counter(job["name"] for job in jobs)
        for name, count in counts.most_common():
            lines.append(f"  {count} x {kind[:-1]} {printable(name)}")

    if not any(chain(*pending.values())):
        return ["no task or timer would run again"]

    head = "these were pending then, and run there even if they have run since; --json lists each:"
    advice = f"timers that are due run at the start, unless you {how_to_cancel}"
    switch = (
        "to keep the tasks from running, pass run_tasks=False to connect, or set "
        "DENGINE_SM__NODE__RUN_TASKS=false for any node"
    )
    return [head, *lines, advice, switch]
