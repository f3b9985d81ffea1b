"""Shows how far a deploy has checked the rows.

The other nodes of a cluster read the progress in the row `CHECKS`. That row maps each node's name
to a pair: the elapsed time in ms at which the node stored its progress, and the progress.

The status shows the progress once a check has run for a second. In JSON, each item has `field`
(the field that is being checked), `checked` (how many of its rows are done) and `rows` (their
total). It also names the `node` of a cluster, or the `process` on this host.
"""

from __future__ import annotations

import logging
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import CHECKS
from dengine_sm.application._model.schema_agreement import ANNOUNCE_MS
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

SHOW_S = 1.0
"""The interval at which a deploy's check shows its progress; a shorter check shows none."""

logger = logging.getLogger("dengine_sm.application")


class CheckProgress:
    """Receives the progress of a deploy's check of the rows, and logs it.

    The checking thread calls the instance as its progress callback. Any thread may read `latest`.
    """

    def __init__(self) -> None:
        self._log = ProgressLog(logger)
        self.latest: dict[str, Any] | None = None

    def __call__(self, field: str, checked: int, rows: int) -> None:
        """Note the progress, and log it now and then."""
        self.latest = {"field": field, "checked": checked, "rows": rows}
        self._log.info("checking %s for the deploy: %d of %d rows", field, checked, rows)


def record(rows: Overlay, node: str, progress: dict[str, Any] | None, elapsed_ms: int) -> None:
    """Store how far a node has checked the rows for a deploy; a `progress` of None removes that.

    The records of other nodes are removed once they are a minute old.
    """
    stored = layout.read(rows, CHECKS, {})
    kept = {name: check for name, check in stored.items() if check[0] + ANNOUNCE_MS > elapsed_ms}
    kept.pop(node, None)
    if progress:
        kept[node] = [elapsed_ms, progress]
    if kept != stored:
        rows.update({CHECKS: encode(kept) if kept else None})


def recorded(rows: Rows) -> list[dict[str, Any]]:
    """Return the progress of each node's deploy check; a killed node may still be listed."""
    return [{**check[1], "node": name} for name, check in layout.read(rows, CHECKS, {}).items()]
