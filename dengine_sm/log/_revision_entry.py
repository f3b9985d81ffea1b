"""The entry that raises the revision of a restored key-value store.

The store may have handed out later revisions before it was lost, and those must not be used again.
So a restore adds one entry after the restored history:

    the prefix of 38 bytes, which ends with "revision/1"; `amount` and `least` in 8 bytes each

The revision rises by `amount`, and at least to `least`. The earlier revisions are compacted, which
ends the watches of the lost store. The keys keep their own revisions.

The entry has a term of its own, and counts only as the first entry of a term. Anywhere else, the
same bytes are a malformed command. It never enters a shared log, which is seeded with the state
after it. A log file, a backup's range and a sent block that hold the entry each have a format of
their own, so that a reader which does not know the entry stops, instead of rejecting it.
"""

from __future__ import annotations

import time
from struct import Struct
from typing import NamedTuple

from dengine_sm._base.format_names import KEY_VALUE_FORMAT
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError

REVISION_FORMAT = "revision/1"
PREFIX = (
    b"\xffdengine-sm "
    + bytes.fromhex("5c0e92b7f14d6a38c3d9017be8a4526f")
    + REVISION_FORMAT.encode()
)
LARGEST = 1 << 53
"""The limit of `amount` and `least`, which keeps a revision far from the end of its 63 bits."""
_NUMBERS = Struct(">QQ")


class Rise(NamedTuple):
    """How far the revision rises."""

    amount: int
    least: int = 0

    def above(self, revision: int) -> int:
        """Return the revision to which a store rises from `revision`."""
        return max(revision + self.amount, self.least)

    def entry_after(self, last: LogId, times: tuple[int, int]) -> EntryBlock:
        """Return the entry that follows the restored entry `last`, whose times are `times`.

        It repeats those times, so that the time since then still counts as downtime. If the time is
        0, which stands for an unknown one, it has the present time.
        """
        time_ms, elapsed_ms = times
        entry_times = time_ms or time.time_ns() // 10**6, elapsed_ms
        payload = PREFIX + _NUMBERS.pack(*self)
        return EntryBlock(last.index + 1, last.term + 1, [entry_times], [payload])


def rise_for(format: str, amount: int | None = None) -> Rise | None:
    """Return how a restore raises the revision of data with a snapshot format; None for not at all.

    Args:
        format: the format of the restored state.
        amount: the value of `--bump-revision`. Without one, the revision rises to the clock's
            microseconds, so that a second restore of the same backup goes higher still.

    Raises:
        ConfigError: an amount is given for data that has no revisions.
    """
    if format != KEY_VALUE_FORMAT:  # another store of keys would not know the entry
        if amount:
            text = (
                f"expected the built-in key-value store, observed {format!r}; leave the option out"
            )
            raise ConfigError(f"--bump-revision: {text}")
        return None

    if amount is None:
        return Rise(1, least=time.time_ns() // 1000)
    return Rise(amount) if amount else None


def rise_in(payload: bytes) -> Rise | None:
    """Decode the entry; return None for any other bytes."""
    if len(payload) != len(PREFIX) + _NUMBERS.size or not payload.startswith(PREFIX):
        return None

    rise = Rise(*_NUMBERS.unpack_from(payload, len(PREFIX)))
    return rise if rise.amount and max(rise) <= LARGEST else None
