"""The wall-clock time of commands and queries.

The time of the log never goes back, so after a clock was ahead, it stands still until that time
comes. Meanwhile the row `CLOCK` has `[time of the log, time, elapsed time, step back]` of the last
evaluation.
"""

from __future__ import annotations

from dengine_sm._base.clock import JUMP_MS
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import CLOCK
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import STATE

_ELAPSED = 3
"""Where the row `STATE` has the elapsed time of the last entry."""


def last_times(row: bytes | None, log_ms: int, elapsed_ms: int) -> tuple[int, int]:
    """Return the times that commands have reached, given the row and the times of the log."""
    if row is not None and (stored := decode_prefix(row))[0] == log_ms:
        return stored[1], stored[2]
    return log_ms, elapsed_ms


def now_ms(rows: Overlay, log_ms: int, wall_ms: int) -> int:
    """Return the time for a reading of the clock, or for 0; only a jump takes it back."""
    if wall_ms >= log_ms:
        return wall_ms
    last_ms, _ = last_times(Overlay.get(rows, CLOCK), log_ms, 0)  # no part of a read set
    return wall_ms if 0 < wall_ms < last_ms - JUMP_MS else max(wall_ms, last_ms)


def record(rows: Overlay, log_ms: int, time_ms: int, elapsed_ms: int) -> int:
    """Note the times of an evaluation that is behind the log; return how far it goes back."""
    last_ms, _ = last_times(rows.get(CLOCK), log_ms, 0)
    back_ms = max(0, last_ms - time_ms)
    rows.update({CLOCK: encode([log_ms, time_ms, elapsed_ms, back_ms])})
    return back_ms


def last_jump(rows: Overlay) -> tuple[int, int]:
    """After `record`: return how far the clock was set back, and how long ago at the most."""
    _, _, elapsed_ms, back_ms = layout.read(rows, CLOCK)
    idle_ms = elapsed_ms - layout.read(rows, STATE)[_ELAPSED]
    return back_ms + idle_ms, idle_ms
