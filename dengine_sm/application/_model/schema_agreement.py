"""Which schema each node of a cluster offers: the row `NODES`. A deploy waits until they agree."""

from __future__ import annotations

from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import NODES
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.schema import fingerprint
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

ANNOUNCE_MS = 60_000
_SILENT_MS = 3 * ANNOUNCE_MS
"""After this time, a silent node no longer holds up a new schema."""


def record_heartbeat(
    rows: Overlay, node: str, elapsed_ms: int, *offer: Any
) -> dict[str, list[Any]]:
    """Note what a node offers, and forget those that are silent while others are not.

    Returns:
        For each live node, the time of its offer and the fingerprint of each of its versions.
    """
    nodes = layout.read(rows, NODES, {})
    last_ms = max((told_ms for told_ms, *_ in nodes.values()), default=0)
    # If no node spoke, the log's servers may have been down.
    pause_ms = max(0, elapsed_ms - last_ms - ANNOUNCE_MS)
    live = {
        name: [told_ms + pause_ms, *rest]
        for name, (told_ms, *rest) in nodes.items()
        if told_ms + pause_ms + _SILENT_MS >= elapsed_ms
    }
    live[node] = [elapsed_ms, *offer]
    rows.update({NODES: encode(live)})
    return live


def offer_of(newest: MachineClass) -> dict[int, bytes]:
    """Return what a program offers."""
    return {number: fingerprint(newest, cls) for number, cls in newest.versions.items()}


def announce(
    rows: Overlay, own: dict[int, bytes], node: str, elapsed_ms: int, schedules: dict[str, str]
) -> None:
    """Offer a program's schema and schedules; a node without a name is alone."""
    if node:
        record_heartbeat(rows, node, elapsed_ms, own, schedules)
    elif rows.get(NODES):
        rows.update({NODES: None})  # of the cluster that a backup came from


def live(rows: Rows) -> dict[str, dict[int, bytes]]:
    """Return the offer of each live node."""
    return {name: one[1] for name, one in layout.read(rows, NODES, {}).items() if name}


def all_declare(rows: Rows, schedules: dict[str, str]) -> bool:
    """Tell whether all live nodes offer these schedules; nodes up to 0.3.0 offer none."""
    return all(
        one[2:3] == [schedules] for name, one in layout.read(rows, NODES, {}).items() if name
    )


def agreed(rows: Rows, own: dict[int, bytes]) -> int | None:
    """Return the newest version that all live nodes have, if they have this program's fields."""
    offers = [own, *live(rows).values()]
    version = min(map(max, offers))
    return version if all(one.get(version) == own.get(version, b"") for one in offers) else None
