"""The wall-clock time of commands and queries.

The time of the log never goes back. So after a wall clock was ahead, the log's time stands still
until the real time catches up. Meanwhile the row `CLOCK` has `[time of the log, time, elapsed time,
step back]` of the last evaluation.
"""

from __future__ import annotations

from dengine_sm._base.clock import JUMP_MS
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import CLOCK
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import STATE

_ELAPSED = 3
"""The position of the last entry's elapsed time in the array of the row `STATE`."""


def last_times(row: bytes | None, log_ms: int, elapsed_ms: int) -> tuple[int, int]:
    """Return the wall-clock and elapsed time that the last commands have seen.

    `log_ms` and `elapsed_ms` are the times of the last log entry, and are normally the result.
    After the wall clock was set back, commands see an earlier time than the log has. The result
    then comes from `row`, the row `CLOCK`.
    """
    if row is not None and (stored := decode_prefix(row))[0] == log_ms:
        return stored[1], stored[2]
    return log_ms, elapsed_ms


def now_ms(rows: Overlay, log_ms: int, wall_ms: int) -> int:
    """Return the time that a call sees, given the log's time and a reading of the wall clock.

    `wall_ms` is 0 without a reading. The result is not before the time of the last commands, unless
    the clock has jumped back by more than `JUMP_MS`.
    """
    if wall_ms >= log_ms:
        return wall_ms
    # `Overlay.get` keeps this row out of the reads that a watched query records.
    last_ms, _ = last_times(Overlay.get(rows, CLOCK), log_ms, 0)
    return wall_ms if 0 < wall_ms < last_ms - JUMP_MS else max(wall_ms, last_ms)


def record(rows: Overlay, log_ms: int, time_ms: int, elapsed_ms: int) -> int:
    """Store an evaluation's times in the row `CLOCK`, while the wall clock is behind the log.

    The log's own time, `log_ms`, never goes back, so it cannot record them. The result is by how
    many ms `time_ms` is before the time of the last evaluation, or 0.
    """
    last_ms, _ = last_times(rows.get(CLOCK), log_ms, 0)
    back_ms = max(0, last_ms - time_ms)
    rows.update({CLOCK: encode([log_ms, time_ms, elapsed_ms, back_ms])})
    return back_ms


def last_jump(rows: Overlay) -> tuple[int, int]:
    """Return how far the wall clock was set back, and the time since the last log entry, in ms.

    The jump happened at some point since that entry. The caller must first call `record`, which
    stores the jump.
    """
    _, _, elapsed_ms, back_ms = layout.read(rows, CLOCK)
    idle_ms = elapsed_ms - layout.read(rows, STATE)[_ELAPSED]
    return back_ms + idle_ms, idle_ms
