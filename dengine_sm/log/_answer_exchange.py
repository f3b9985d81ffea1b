"""Lets the hosts of a custom machine compare their answers through the shared log.

Once a second, a host appends a checksum of its new answers, unless another host has appended an
equal checksum. Every other host, and every later replay, compares it with its own answers. A
difference is only an alarm: it stops nothing, because a machine may put the current time into its
answers and still have a sound state.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Coroutine
from contextlib import suppress

from dengine_sm._base.ticks import until_tick
from dengine_sm.log._answer_comparison import AnswerComparison, Told
from dengine_sm.log._appender import Appender
from dengine_sm.log._follower import Follower
from dengine_sm.log._local_metadata import readable
from dengine_sm.log._membership import Membership
from dengine_sm.log._records import Activity, pack_answers, pack_erased, pack_raised
from dengine_sm.log._store_client import ANSWER_S, StoreClient
from dengine_sm.log.store import Place, StoreFullError

_TELL_S = 1.0
_POLL_S = 0.25
_STALE_S = 2.5
"""After being frozen or cut off for longer than this, a host catches up with the log before it
appends checksums of its answers.

A purge may have erased those commands meanwhile, without waiting for the absent host. A checksum
that is appended afterwards could reveal an erased secret.
"""
_ALARM = (
    "%s, so their states may differ. Either a rule has changed without a new snapshot_format, or "
    "a command was sent before every host understood it, or apply is not deterministic. To repair "
    "the states, stop all hosts but one whose state is right, send one command, restart that host "
    "cleanly, and start the others with its code. If no host is right, first start one with the "
    "earlier code, before any other stops. Later differences are not logged"
)

logger = logging.getLogger("dengine_sm.node")


class AnswerExchange:
    """Appends the checksums of this node's answers to the log, and compares those of other hosts.

    It does nothing until the node calls `compare`.
    """

    def __init__(
        self, client: StoreClient, appender: Appender, follower: Follower, membership: Membership
    ) -> None:
        self._client = client
        self._appender = appender
        self._follower = follower
        self._membership = membership
        follower.on_answers = self._hear
        self.begin()

    def begin(self) -> None:
        """Reset this object when the log is opened."""
        self.difference = ""
        """Describes the first difference between hosts' answers that this node has found since the
        log was opened; empty if it has found none.
        """
        self._comparison: AnswerComparison | None = None
        self._told_to = 0
        """The log index up to which this host need not append checksums of its answers. Up to
        there, the log already has equal checksums from this host or another, or a purge has erased
        the entries.
        """
        self._in_touch_s: float | None = None
        """The monotonic time at which `run` was called, or `_tell` has last ended without an error.
        It is None for a node that appends no checksums and only compares them, such as a client.
        """
        self.has_heard_erased = False
        """Whether a host has appended a checksum of its answers to erased commands, since this node
        began its latest purge with `erase`. A host that lags may do so, and such a checksum could
        reveal an erased secret.
        """

    def compare(self, *, has_values: bool) -> AnswerComparison:
        """Begin to compare answers; return the object to which the node adds its own answers."""
        self._comparison = AnswerComparison(has_values, self._note)
        return self._comparison

    def _hear(self, told: Told) -> None:
        self.has_heard_erased |= told.first <= self._follower.decoder.erased_to
        if self._comparison is not None:
            self._comparison.hear(told)

    def _note(self, told: Told, is_equal: bool) -> None:
        """Act on the result of a comparison: skip answers that agree, and log the first difference.

        This node need not append a checksum that another host has already appended.
        """
        assert self._comparison is not None
        if is_equal and told.first <= self._first_untold(self._comparison):
            self._told_to = max(self._told_to, told.last)
        if is_equal or self.difference:
            return

        own_name = readable(self._client.metadata.node)
        other_name = readable(told.node)
        hosts = (
            f"two runs of the host {own_name}"
            if own_name == other_name
            else f"the hosts {own_name} and {other_name}"
        )
        self.difference = f"{hosts} have answered a command at {told.place} differently"
        self._membership.show_difference(self.difference)
        logger.error(_ALARM, self.difference)

    def run(self) -> Coroutine[None, None, None]:
        """Return a coroutine that appends the checksums of new answers every second.

        The node calls this once it has caught up with the log.
        """
        # This is set here and not in the coroutine, because the node may stop before the coroutine
        # begins. `finish` appends the last checksums only if this is set.
        self._in_touch_s = time.monotonic()
        return self._repeat()

    async def _repeat(self) -> None:
        task = asyncio.current_task()
        while task and not task.cancelling():  # a store may swallow the cancellation
            await asyncio.sleep(until_tick(_TELL_S))
            await self._tell()

    async def finish(self) -> None:
        """Append the last answers' checksums after `run` was cancelled, unless the log is slow."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                await self._tell()

    async def _tell(self) -> None:
        """Append the checksums of this node's answers that the log does not have yet.

        Errors are ignored, because the next call tries again. A node that has not called `run`
        appends nothing.
        """
        if self._in_touch_s is None:
            return
        # Even a bug of the store is ignored here. An outage is logged elsewhere.
        with suppress(Exception):
            if time.monotonic() > self._in_touch_s + _STALE_S and self._untold():
                # Catch up first, to learn whether a purge has erased these commands meanwhile.
                await self._follower.read_barrier()
            if untold := self._untold():
                with suppress(StoreFullError):
                    await self._appender.offer(pack_answers(untold))
                    self._told_to = max(self._told_to, untold[-1].last)
            self._in_touch_s = time.monotonic()

    def _untold(self) -> list[Told]:
        """Return the checksums of this node's answers that it still has to append to the log."""
        if (comparison := self._comparison) is None:
            return []
        self._told_to = self._first_untold(comparison) - 1
        node = self._client.metadata.node
        marks = self._follower.decoder.marks
        return comparison.to_tell(node, self._told_to, marks)

    def _first_untold(self, comparison: AnswerComparison) -> int:
        return comparison.next_command(max(self._told_to, self._follower.decoder.erased_to))

    async def erase(self, index: int) -> None:
        """For a purge, tell all hosts to append no checksums of their answers up to `index`."""
        self.has_heard_erased = False
        await self._follower.tell(pack_erased(self._client.metadata.node, index))

    async def tell_raised(self, index: int) -> None:
        """Record in the log that this node's machine has raised an exception at a log index.

        Other nodes that fail at the same entry then stop waiting for this node to answer it.
        """
        node = self._client.metadata.node
        if self._follower.decoder.raised_at.get(node) != index:
            await self._appender.offer(pack_raised(node, index))

    async def is_answered(self, index: int) -> bool:
        """Tell whether any host has answered the command at `index`, where this node has failed.

        The result is True if the log has a checksum of answers or a published snapshot that reaches
        `index`. It is False only once every other live node has failed at that entry too, or has
        stopped. Until then this method waits, because a host that lags or falls silent may still
        acknowledge the command. The wait may never end, so the caller has to limit the time.
        """
        client = self._client
        decoder = self._follower.decoder
        seen_nodes: set[str] = set()
        while decoder.answered_to < index:
            # The members are read before the log. A host appends its checksums before it leaves, so
            # the read below finds those of every host that is no member any more.
            others = {member.name for member in await client.members()} - {client.metadata.node}
            if any(
                snapshot.position.index >= index for snapshot in await client.manifest.published()
            ):
                return True

            tail = await client.tail(Place(decoder.position.sequence))
            while decoder.position.sequence < tail and decoder.answered_to < index:
                # This node has stopped applying entries, so the decoded entries are discarded. The
                # records are read for what they say about the other nodes.
                decoder.read(await client.read_retrying(Place(decoder.position.sequence)))

            seen_nodes |= others
            serving_nodes = {
                node for node, duty in decoder.duties.items() if duty.activity != Activity.STOPS
            }
            if all(
                decoder.raised_at.get(node) == index
                for node in others | (seen_nodes & serving_nodes)
            ):
                break

            await asyncio.sleep(_POLL_S)

        return decoder.answered_to >= index
