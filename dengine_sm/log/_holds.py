"""Keeps a shared log for the nodes that load a snapshot, while the store has room.

If the records after a snapshot were purged during its load, the node would have to load a newer
one, again and again. So the node first appends a *hold*: a record that asks the other nodes to keep
that snapshot and all that follows. It renews the hold while it downloads, loads and replays, and
releases the hold when it has caught up with the newest snapshot.

A hold expires by its own duration, and not with the node's heartbeat, because a `load` that holds
the GIL stops the heartbeat. A hold is only a request. It is ignored by a purge that the user has
asked for, by a store that runs out of room, and by hosts of 0.15.0.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from dengine_sm.errors import DEngineError
from dengine_sm.log._appender import Appender
from dengine_sm.log._follower import Follower
from dengine_sm.log._records import Hold, pack_hold
from dengine_sm.log._retry import PAUSE_S
from dengine_sm.log._snapshot_manifest import Published
from dengine_sm.log._store_client import ANSWER_S, LAST_TRY_S, StoreClient
from dengine_sm.log.store import Place

_DURATION_S = 60.0
"""How long a hold lasts without a renewal, unless its node has been silent during this load."""
_LONGEST_DURATION_S = 3600.0
"""How long a hold lasts without a renewal at most, also after its host was suspended for days."""
_RENEW_S = 10.0
_RETRY_S = 1.0
_LONGEST_S = 24 * 3600.0
"""How long a node renews its hold at most, so that a stuck node does not append for ever."""


class _Held(NamedTuple):
    sequence: int
    expires_s: float
    asked_at: int
    """The position of the record in which the node itself has asked for this hold, or ended it."""


class Holds:
    """Appends this node's hold, and knows the holds of all nodes."""

    def __init__(self, client: StoreClient, appender: Appender, follower: Follower) -> None:
        self._client = client
        self._appender = appender
        self._follower = follower
        self.applied_index: Callable[[], int] = lambda: follower.decoder.position.index
        """Returns the log index up to which the node has applied the entries."""
        self._by_node: dict[str, _Held] = {}
        self._own_sequence: int | None = None
        """The position after which this node needs the records; None if it has no hold."""
        self._duration_s = _DURATION_S
        self._renewed_s = 0.0
        self._renewed_at = 0
        """The position of this node's latest hold record; 0 if its append has failed."""
        self._index_at_hold = 0
        """The log index at the latest hold record of this node that it has read."""
        self._keeping: asyncio.Task[None] | None = None
        follower.on_hold = self._note

    # The holds of all nodes

    def _note(self, hold: Hold) -> None:
        if hold.node == self._client.metadata.node:
            self._index_at_hold = self._follower.decoder.position.index
            return

        # A repetition may reach the log after the release or the renewal of its hold.
        known = self._by_node.get(hold.node)
        if known is None or hold.asked_at > known.asked_at:
            expires_s = time.monotonic() + hold.duration_s
            self._by_node[hold.node] = _Held(hold.sequence, expires_s, hold.asked_at)

    def _of_others(self) -> dict[str, _Held]:
        """Return the holds of the other nodes that have not ended."""
        now_s = time.monotonic()
        # An ended hold is remembered for a while, so that `_note` can tell a late repetition of it.
        self._by_node = {
            node: held
            for node, held in self._by_node.items()
            if held.expires_s + _DURATION_S > now_s
        }
        return {node: held for node, held in self._by_node.items() if held.expires_s > now_s}

    def wanted_counts(self, published: list[Published]) -> list[int]:
        """Return how many of the newest snapshots each hold asks for.

        A hold is left out if its records are purged already, because its node has to load again.
        """
        sequences = [held.sequence for held in self._of_others().values()]
        if self._own_sequence is not None:
            sequences.append(self._own_sequence)

        newer_counts = [
            sum(snapshot.position.sequence > sequence for snapshot in published)
            for sequence in sequences
        ]
        return [count + 1 for count in newer_counts if count < len(published)]

    async def repeat(self) -> None:
        """Repeat the holds, for the nodes that will begin to read at the newest snapshot mark."""
        for node in self._of_others():
            # The hold may have ended during the append of an earlier one.
            if held := self._of_others().get(node):
                left_s = held.expires_s - time.monotonic()
                await self._offer(Hold(node, held.sequence, left_s, held.asked_at))

    # This node's hold

    async def take(self, snapshot: Published) -> None:
        """Hold the log after a snapshot, until this node has caught up or closes the log."""
        await self._stop_keeping()
        if self._own_sequence is None:  # the silences of a finished load no longer count
            self._duration_s = _DURATION_S
        self._own_sequence = snapshot.position.sequence
        await self._renew()
        self._keeping = asyncio.create_task(self._keep())

    async def close(self) -> None:
        """Release this node's hold, unless that takes long, and forget the others."""
        await self._stop_keeping()
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_TRY_S):
                await self._release()
        self._own_sequence = None
        self._by_node = {}

    async def _stop_keeping(self) -> None:
        keeping = self._keeping
        self._keeping = None
        if keeping is not None:
            self._note_silence()
            keeping.cancel()
            await asyncio.wait([keeping])

    def _note_silence(self) -> None:
        """Let the next holds outlast a silence like the one since the latest renewal."""
        if self._own_sequence is not None:
            silence_s = time.monotonic() - self._renewed_s
            wanted_s = max(self._duration_s, 2 * silence_s)
            self._duration_s = min(wanted_s, _LONGEST_DURATION_S)

    async def _keep(self) -> None:
        """Renew the hold until this node has caught up, and then release it."""
        deadline_s = time.monotonic() + _LONGEST_S
        has_reached_hold = False
        # The first condition is for a store that swallows the cancellation of this task.
        while self._keeping is asyncio.current_task() and time.monotonic() < deadline_s:
            await asyncio.sleep(_RETRY_S if has_reached_hold else PAUSE_S)
            self._note_silence()

            has_reached_hold = self._has_reached_hold()
            if has_reached_hold and await self._has_reached_newest_snapshot():
                await self._release()
                return

            if time.monotonic() > self._renewed_s + (_RENEW_S if self._renewed_at else _RETRY_S):
                await self._renew()

        self._own_sequence = None

    def _has_reached_hold(self) -> bool:
        """Tell whether the node has applied all entries before its latest hold record."""
        follower = self._follower
        has_read = follower.is_following and follower.decoder.position.sequence >= self._renewed_at
        return has_read and self.applied_index() >= self._index_at_hold

    async def _has_reached_newest_snapshot(self) -> bool:
        with suppress(DEngineError, TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                published = await self._client.manifest.published()
            return not published or self.applied_index() >= published[0].position.index
        return False

    async def _renew(self) -> None:
        assert self._own_sequence is not None
        if self._follower.is_following:  # the records that were read may go
            self._own_sequence = self._follower.decoder.position.sequence

        self._renewed_s = time.monotonic()
        hold = Hold(self._client.metadata.node, self._own_sequence, self._duration_s)
        self._renewed_at = await self._offer(hold)

    async def _release(self) -> None:
        if self._own_sequence is not None:
            await self._offer(Hold(self._client.metadata.node, self._own_sequence, 0))
            self._own_sequence = None

    async def _offer(self, hold: Hold) -> int:
        """Try once to append a hold; return its position, or 0 after a failure.

        A failure is no error, because a node has to start on a full store too.
        """
        if self._client.loss:
            return 0

        # The node may not have read as far as its snapshot, and the earlier records may be purged.
        after = Place(self._own_sequence or 0)
        with suppress(DEngineError, TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                return await self._appender.offer(pack_hold(hold), after)
        return 0
