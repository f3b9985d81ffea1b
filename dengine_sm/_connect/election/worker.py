"""What one process knows about the host of a directory, which may be the process itself.

Calls read it to find the node, and report their events to it. `election_loop.py` keeps it current.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Protocol

from dengine_sm._base.clock import Clock, SystemClock
from dengine_sm._base.log_once import warn_once
from dengine_sm._connect.election.fingerprint import CodeFingerprint, Description, GivesWay
from dengine_sm._connect.election.membership import Membership
from dengine_sm._connect.election.peers import Peers
from dengine_sm._connect.election.rules import (
    Action,
    Candidate,
    Event,
    Happened,
    RetentionCompared,
    decide,
)
from dengine_sm._connect.target import Directory
from dengine_sm.config import HistorySection
from dengine_sm.errors import ClientError
from dengine_sm.log._retention import covering
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._process_notes import GaveWayNote, HolderNote
from dengine_sm.node._role import HeadStart

logger = logging.getLogger("dengine_sm.connect")


class DeployCheck(Protocol):
    """Checks this process's deploy before it challenges a host that has another schema."""

    is_done: bool

    @property
    def has_plugin_open(self) -> bool:
        """Whether it may have files of a storage library open."""

    def begin(
        self, builder: Callable[[], NodeBuilder], on_done: Callable[[Exception | None], None]
    ) -> bool:
        """Begin in the background, unless it has begun; False if it is another process's turn.

        `on_done` gets the reason why the code cannot be deployed, if there is one.
        """

    def is_worth_waiting_for(self) -> bool:
        """Tell whether a check goes on, here or in another process, although there is no host."""

    def head_start(self) -> HeadStart | None:
        """Return the result, from which the node starts."""

    def end(self) -> None:
        """Abandon the work, or free its result, and let another process check."""


class WorkerState:
    """One process's state in the election; to `decide`, it is the `Others`.

    Only the background thread changes it. Any thread may read it.

    Args:
        machine: describes the class that the node runs.
        directory: the node's data directory.
        own: the state of this process before it has met any other.
    """

    def __init__(self, machine: Description, directory: Directory, own: Candidate) -> None:
        self.machine, self.directory, self.own = machine, directory, own
        self.clock: Clock = SystemClock()
        """Times the election. It is not the directory's clock, which stands still in a sandbox."""
        self.node: Node | None = None
        """The node, while this process hosts it."""
        self.node_has_plugin = False
        self.is_start_interrupted = False
        """Whether Ctrl-C or a cancellation has ended a wait for this start; callers set it."""
        self.obstacle = "the node is starting"
        """The reason why there is no host to call."""
        self.changed = asyncio.Event()
        """This event is set, and replaced, when there is a host or a failure."""
        self.has_looked = asyncio.Event()
        """This event is set once this process hosts, has failed to, or has found another host."""
        self.leave = asyncio.Event()
        """This event makes this process stop its node."""
        self.awaits_restore = False
        """Whether another process has begun to restore the directory, and does not host it yet."""
        self.expects_primary_until_ms = -math.inf
        """Until then, a worker's node starts or stops, or the next one is about to start."""
        self.holder, self.gave_way = HolderNote(directory.path), GaveWayNote(directory.path)
        self.forwards_queries = False
        self.peers, self.membership = Peers(), Membership(machine, directory, own)
        self.have_commanded = self.membership.is_commanded
        self.unlisted_until_ms = 0.0
        """Until this time, a former host of 0.2.0 may be alive without being connected."""
        self.met: CodeFingerprint | None = None
        """The code of the host to which this process is connected, even if it challenges that."""
        self.preparation: DeployCheck | None = None
        """From the first challenge that needs one, until the node starts or another code hosts."""

    @property
    def has_plugin_open(self) -> bool:
        """Whether a storage library has files open, which it cannot open again after a fork."""
        preparation = self.preparation
        return self.node_has_plugin or (preparation is not None and preparation.has_plugin_open)

    @property
    def other_primary(self) -> CodeFingerprint | None:
        """The code of another process that hosts, also while this one prepares to take over."""
        return self.own.primary or (self.met if self.preparation else None)

    @property
    def is_starting(self) -> bool:
        """Whether a start, its check, a restore or a handover is under way, which may take long."""
        if self.clock.boot_ms() < self.expects_primary_until_ms:
            return True
        return self.own.is_starting or self.preparation is not None or self.awaits_restore

    def report(self, event: Event) -> Action:
        """Apply an event. The caller carries out the actions that need its connection or node."""
        self.own, action = decide(self.own, self, event)
        if action is Action.STEP_DOWN:
            self.leave.set()
        elif action is Action.REJOIN:
            self.peers.hang_up()
        elif action is Action.WARN:
            text = "%s: the host runs this process's queries, and has other code"
            logger.warning(text + self.machine.query_advice, self.directory.path)
        return action

    def report_call(self, event: Happened) -> None:
        """Apply the event of a call; if this process now claims the node, make the call wait."""
        if self.report(event) is Action.REJOIN:
            raise ClientError("the primary worker runs other code", code="UNAVAILABLE")

    def notify(self) -> None:
        """Wake the calls that wait for a host."""
        # A new event, not `clear`: a call that took the old one must still find it set.
        self.has_looked.set()
        self.is_start_interrupted = False
        self.changed.set()
        self.changed = asyncio.Event()

    def note_lock(self) -> None:
        """Tell the other workers that this one has locked the directory, and is worth the wait."""
        self.holder.show()
        self.obstacle = "the node is starting"
        self.expects_primary_until_ms = math.inf

    def note_deploy(self) -> None:
        """Tell the workers with this code whether it gives way, once `serve()` has deployed it."""
        if self.own.code.is_served and self.own.code.gives_way == GivesWay.OUTDATED:
            self.gave_way.show(self.own.code.to_json())
        else:
            self.gave_way.clear()

    def gave_way_ns(self) -> int:
        """Return `PrimaryMet.gave_way_ns`; 0 if there is no such worker."""
        noted, own = map(CodeFingerprint.from_json, self.gave_way.shown()), self.own.code
        return max((one.loaded_ns for one in noted if not own.differs_from(one)), default=0)

    def note_command(self) -> None:
        """Stop counting as a process that only reads."""
        self.membership.note_command()
        self.report(Happened.COMMAND_CALLED)
        if self.node or self.own.primary:  # otherwise this follows when there is a host
            self.offer_retention()

    def offer_retention(self, *, is_deploying: bool = False) -> None:
        """Store the retention that this process declares, if the election allows that now."""
        if (own := self.directory.history) is None or self.own.has_set_retention:
            return
        stored = self.directory.stored_history()
        is_settled = stored in (own, *self.membership.retentions(only_newer=True))
        event = RetentionCompared(is_settled, covering(own, stored) == own, is_deploying)
        if self.report(event) is Action.STORE_RETENTION:
            self.directory.store_history(own)
        elif self.node and not (event.is_settled or event.is_longer):
            text = "%s: the shorter retention waits for a command, or for serve()"
            warn_once(logger.name, text, str(self.directory.path))

    def retention(self) -> HistorySection:
        """Return the stored retention, extended so that it keeps what live processes declare."""
        own = self.directory.history or HistorySection()  # the node starts before it has a file
        return covering(own, self.directory.stored_history(), *self.membership.retentions())

    def new_retention(self) -> HistorySection | None:
        """Return what is retained once this process has stored its retention, if it may do so."""
        directory, own = self.directory, self.own
        if directory.history is None or not (directory.is_served or own.code.has_commanded):
            return None
        stored = directory.stored_history()
        if own.is_client or (own.has_set_retention and stored != directory.history):
            return None  # a later deploy has replaced it
        return covering(directory.history, *self.membership.retentions())

    def have_other_schema(self) -> bool:
        """Tell whether a live process has, or may have, another schema or other schedules."""
        # Processes of 0.2.0 keep no membership file, so their schema is not known.
        return (
            self.clock.boot_ms() < self.unlisted_until_ms
            or len(self.peers.connected) > max(0, self.membership.count() - 1)
            or self.membership.has_other_schema()
        )

    def end_preparation(self) -> None:
        """Abandon the check of this process's deploy, until it meets a host again."""
        preparation, self.preparation = self.preparation, None
        if preparation is not None:
            preparation.end()
