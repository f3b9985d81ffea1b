"""The quota and the alarms: refuses writes that add data while space is short.

With `quota_bytes` in `[server]`, the node raises the `NOSPACE` alarm when a write would take the
stored state over that size. It then refuses puts, transactions with a put, and new leases with
`database space exceeded`. This applies to all clients, and to every command of an application.
Reads, deletes and lease renewals continue.

If the disk of the log is full, etcd clients get the same error and alarm, also for deletes and
renewals. That alarm ends with the next successful write. `/health` reports alarms, except those
named as in `/health?exclude=NOSPACE`.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import time

from dengine_sm._rpc import RpcError, Status
from dengine_sm.errors import CommitLogError
from dengine_sm.kv import CompareAndSwap, GrantLease, InSession, Put, Transaction
from dengine_sm.kv._commands import Command
from dengine_sm.kv._reads import operations_in
from dengine_sm.log.store import StoreFullError
from dengine_sm.node import Node

NOSPACE = 1
"""The number of the alarm in etcd's `AlarmType`."""
NO_SPACE_TEXT = "etcdserver: mvcc: database space exceeded"
_MEASURE_S = 1.0
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

logger = logging.getLogger("dengine_sm.server")


def is_disk_full(problem: BaseException | None) -> bool:
    """Tell whether the log refused a command because its disk or its store is full."""
    if not isinstance(problem, CommitLogError):
        return False

    while problem is not None:
        if isinstance(problem, StoreFullError) or getattr(problem, "errno", None) in _FULL:
            return True
        problem = problem.__cause__
    return False


def adds_data(command: Command) -> bool:
    """Tell whether a command can enlarge the store.

    As in etcd, a transaction counts if either of its branches has a put.
    """
    match command:
        case InSession():
            return adds_data(command.command)
        case Transaction():
            return any(isinstance(operation, Put) for operation in operations_in(command))
        case CompareAndSwap():
            return command.new is not None
    return isinstance(command, Put | GrantLease)


def number_of(text: str) -> int:
    """Derive a member id from a text, such as an address, so that all nodes get the same id."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") | 1


class Space:
    """Keeps the alarms of one node, and enforces its `[server] quota_bytes`.

    Args:
        node: the node, which may stop and start while it is served.
    """

    def __init__(self, node: Node) -> None:
        self.quota_bytes = node.config.server.quota_bytes
        self.member_id = 0
        self.is_limited = self.quota_bytes > 0
        """Whether writes have to call `admit`."""
        self._node = node
        self._raised: dict[tuple[int, int], None] = {}
        self._full_at: int | None = None
        """The applied index when the disk last refused a write."""
        self._room_bytes = 0
        self._measured_s = 0.0

    def admit(self, size_bytes: int) -> None:
        """Count a write of `size_bytes` against the quota, and refuse it if there is no room.

        Raises:
            RpcError: the alarm NOSPACE was raised earlier, or this write exceeds the quota and has
                raised it. The alarm for a full disk, which `note` reports, refuses no write here.
        """
        if any(kind == NOSPACE for _, kind in self._raised):
            raise RpcError(Status.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)

        self._room_bytes -= size_bytes
        if self._room_bytes >= 0 and time.monotonic() < self._measured_s + _MEASURE_S:
            return

        used_bytes = self._node.state_bytes()
        self._measured_s = time.monotonic()
        room_bytes = self.quota_bytes - used_bytes - size_bytes
        # The state grows by more than the size of a request, so measure it again as soon as
        # requests have used an eighth of the room.
        self._room_bytes = room_bytes // 8
        if self.quota_bytes and room_bytes < 0:
            logger.error(
                "writes are refused: the state has %d bytes, and quota_bytes is %d; delete keys, "
                "compact and defragment, then run 'etcdctl alarm disarm' or restart the node",
                used_bytes,
                self.quota_bytes,
            )
            self.activate(self.member_id, NOSPACE)
            raise RpcError(Status.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)

    def note(self, problem: Exception) -> None:
        """If a call failed because the log's disk is full, report the alarm NOSPACE.

        That alarm ends when the node applies its next log entry.
        """
        if is_disk_full(problem):
            self._full_at = self._node.last_applied.index

    def alarms(self) -> list[tuple[int, int]]:
        """Return the member id and the type of each active alarm."""
        is_full = self._full_at == self._node.last_applied.index
        return [*self._raised | ({(self.member_id, NOSPACE): None} if is_full else {})]

    def activate(self, member_id: int, kind: int) -> None:
        """Raise an alarm."""
        self._raised[member_id, kind] = None
        self.is_limited |= kind == NOSPACE

    def deactivate(self, member_id: int, kind: int) -> bool:
        """Disarm an alarm, and tell whether it was active."""
        was_active = (member_id, kind) in self.alarms()
        self._raised.pop((member_id, kind), None)
        if (member_id, kind) == (self.member_id, NOSPACE):
            self._full_at = None
        self.is_limited = self.quota_bytes > 0 or any(
            alarm_kind == NOSPACE for _, alarm_kind in self._raised
        )
        return was_active
