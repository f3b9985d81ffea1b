"""The result of verifying a part of a data directory, in the present or the first layout."""

from __future__ import annotations

from pathlib import Path

import attrs

from dengine_sm.contract import LogId


@attrs.frozen
class Finding:
    """The result of verifying one part of a data directory, such as a snapshot or the log."""

    path: Path
    last: LogId | None
    """The id of the last entry in the verified snapshot or log; None if that part is damaged."""
    problem: str | None = None
