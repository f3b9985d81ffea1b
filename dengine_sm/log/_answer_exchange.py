"""Lets the hosts of a custom machine compare their answers through the shared log.

Once a second, a host appends a checksum of its new answers. Every other host, and every later
replay, compares it with its own answers. A difference ends a replay (`node/_replay_guard.py`), and
makes running hosts vote (`node/_disputes.py`).

A host skips a checksum that another host has appended, unless its own callers have got some of
those answers. Only its own checksum tells `history --replay` what they have got.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress

from dengine_sm._base.concurrency.ticks import until_tick
from dengine_sm.log._answer_comparison import AnswerComparison, Told
from dengine_sm.log._answer_votes import Vote, Votes
from dengine_sm.log._appender import Appender
from dengine_sm.log._follower import Follower
from dengine_sm.log._membership import Membership
from dengine_sm.log._records import Activity, pack_answers, pack_erased, pack_raised, pack_votes
from dengine_sm.log._store_client import ANSWER_S, StoreClient
from dengine_sm.log.store import Place, StoreFullError

Condition = Callable[[], Awaitable[bool]]

_TELL_S = 1.0
_POLL_S = 0.25
_STALE_S = 2.5
"""After being frozen or cut off for longer than this, a host catches up with the log before it
appends checksums of its answers.

A purge may have erased those commands meanwhile, without waiting for the absent host. A checksum
that is appended afterwards could reveal an erased secret.
"""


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
        follower.on_vote = self._hear_vote
        self.begin()

    def begin(self) -> None:
        """Reset this object when the log is opened."""
        self.difference = ""
        """Describes the latest vote that this host has won since the log was opened; else empty."""
        self.differences: list[Told] = []
        """The checksums that differ from this node's answers, until the node has acted on them."""
        self.votes = Votes()
        self.has_dispute = asyncio.Event()
        """Is set at each new difference and vote."""
        self._comparison: AnswerComparison | None = None
        self._told_to = 0
        """The log index up to which this host need not append checksums of its answers. Up to
        there, the log already has equal checksums from this host or another, or a purge has erased
        the entries.
        """
        self._equal_to = 0
        """The log index up to which the checksums that this node has heard equal its answers."""
        self._in_touch_s: float | None = None
        """The monotonic time at which `run` was called, or `_tell` has last ended without an error.
        It is None for a node that appends no checksums, and only compares them.
        """
        self._may_tell: Condition | None = None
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

    def _hear_vote(self, vote: Vote) -> None:
        self.has_heard_erased |= vote.told.first <= self._follower.decoder.erased_to
        if self._comparison is not None:
            self.votes.hear(vote)
            self.has_dispute.set()

    def _note(self, told: Told, is_equal: bool) -> None:
        """Keep a checksum that differs; this node may skip one that agrees."""
        assert self._comparison is not None
        if not is_equal:
            self.differences.append(told)
            self.has_dispute.set()
        elif told.first <= self._next_command(self._comparison, max(self._told_to, self._equal_to)):
            self._equal_to = max(self._equal_to, told.last)

    def skip(self, index: int) -> None:
        """Append no checksums up to an entry, as one whose caller may have got another answer."""
        self._told_to = max(self._told_to, index)

    def forget(self) -> None:
        """Drop this node's answers and their disputes, because its state is being replaced."""
        assert self._comparison is not None
        self._comparison.forget()
        self.differences.clear()
        self.votes.close_up_to(math.inf)

    def own_checksum(self, told: Told) -> Told | None:
        """Return this node's checksum of the range of `told`; None if it has none to compare."""
        assert self._comparison is not None
        if (checksum := self._comparison.checksum_of(told)) is None:
            return None
        return told._replace(checksum=checksum, node=self._client.metadata.node)

    async def vote(self, own: Told, *disputed: Told) -> None:
        """Append this host's vote, and return when this node has read it back."""
        await self._follower.tell(pack_votes([own, *disputed]))

    def name_host(self, name: str) -> None:
        """Let disputes call this host by its `[node] name`."""
        self._membership.host_name = name

    @property
    def host_names(self) -> Mapping[str, str]:
        """The `[node] name` of each host that has announced one, by the name of its node."""
        return self._follower.decoder.host_names

    def show_difference(self, difference: str) -> None:
        """Report in the status of every host that this host has won a vote."""
        self.difference = difference
        self._membership.show_difference(difference)

    def run(self, may_tell: Condition | None = None) -> Coroutine[None, None, None]:
        """Return a coroutine that appends the checksums of new answers every second.

        The node calls this once it has caught up with the log. With `may_tell`, checksums are
        appended only while that holds.
        """
        self._may_tell = may_tell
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
            may_tell = self._may_tell
            if self._untold() and may_tell is not None and not await may_tell():
                self.skip(self._equal_to)
            elif untold := self._untold():
                with suppress(StoreFullError):
                    await self._appender.offer(pack_answers(untold))
                    self._told_to = max(self._told_to, untold[-1].last)
            self._in_touch_s = time.monotonic()

    def _untold(self) -> list[Told]:
        """Return the checksums of this node's answers that it still has to append to the log."""
        # A host that is about to lose a vote must leave no checksums after the winners' snapshot.
        if (comparison := self._comparison) is None or self.differences or self.votes.undecided:
            return []

        has_own_callers = self._follower.decoder.appended_to > self._told_to
        if not has_own_callers:
            self.skip(self._equal_to)

        self._told_to = self._next_command(comparison, self._told_to) - 1
        node = self._client.metadata.node
        marks = self._follower.decoder.marks
        return comparison.to_tell(node, self._told_to, marks)

    def _next_command(self, comparison: AnswerComparison, after: int) -> int:
        return comparison.next_command(max(after, self._follower.decoder.erased_to))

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
