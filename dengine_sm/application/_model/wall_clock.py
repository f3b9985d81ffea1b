"""The wall-clock time of commands and queries.

The time of the log never goes back. So if a wall clock was ahead and is then corrected, the log's
time stands still until the real time catches up. Meanwhile the row `CLOCK` records the times that
the last batch of commands has seen, all in ms:

    [time of the log, wall-clock time, elapsed time, how far the wall clock went back]
"""

from __future__ import annotations

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.system.clock import JUMP_MS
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

    `wall_ms` is 0 if the clock was not read. The result is never before the time that the last
    commands have seen, unless the clock has jumped back by more than `JUMP_MS`.
    """
    if wall_ms >= log_ms:
        return wall_ms
    # A watched query records which rows it reads. Calling the base class's `Overlay.get` keeps the
    # row `CLOCK` out of that record.
    last_ms, _ = last_times(Overlay.get(rows, CLOCK), log_ms, 0)
    return wall_ms if 0 < wall_ms < last_ms - JUMP_MS else max(wall_ms, last_ms)


def record(rows: Overlay, log_ms: int, time_ms: int, elapsed_ms: int) -> int:
    """Store the times that a batch of commands sees, while the wall clock is behind the log's time.

    They go into the row `CLOCK`, because the log's own time, `log_ms`, cannot go back. The result
    is by how many ms `time_ms` is before the time that the previous batch has seen, or 0.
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
