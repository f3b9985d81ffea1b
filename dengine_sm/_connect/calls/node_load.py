"""Tells a connection's gate whether the queries that it sends to the node slow each other down.

Concurrent queries slow each other down only if they use the CPU, and only the node's process can
see that. So the connection asks that process whenever a query has timed out.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress

from dengine_sm._base.loop_thread import LoopThread
from dengine_sm._base.threads import measure_parallel
from dengine_sm._connect.calls.router import Router
from dengine_sm.api import node_pb2 as node_pb
from dengine_sm.client._client import call_service
from dengine_sm.errors import ClientError

_FEW = 32
"""How many concurrent queries are assumed not to slow each other, until the node has answered."""
_OVERDUE_S, _TIMEOUT_S = 1.0, 30.0
"""The seconds without an answer after which the node counts as busy, and may be asked again."""


class NodeLoad:
    """One connection's estimate of the node's load. As it is only an estimate, it needs no lock."""

    def __init__(self, router: Router, thread: LoopThread) -> None:
        self._router = router
        self._thread = thread
        self._parallel = _FEW
        self._used_s = -math.inf
        self._asked_s = math.inf
        """When the pending request for the load was made; infinite while there is none."""

    def parallel(self, is_late: bool) -> int:
        """Return the `Attempt.parallel` of a query that has failed, or has ended in an overload."""
        now_s = time.monotonic()
        if now_s - self._used_s > 2 * self._router.timeout_s:
            self._parallel = _FEW  # the answer about earlier timeouts is out of date
        self._used_s = now_s

        if is_late and self._asked_s == math.inf:
            self._asked_s = now_s
            self._thread.forget(self._ask())

        return 0 if now_s - self._asked_s > _OVERDUE_S else self._parallel

    async def _ask(self) -> None:
        router = self._router
        parallel = 0
        try:
            if router.worker and router.worker.node:
                parallel = await measure_parallel()
            else:
                call = node_pb.MeasureLoadRequest(), node_pb.MeasureLoadResponse
                with suppress(ClientError):  # a node up to 0.9.0 does not know this call
                    response = await call_service(
                        router.client, *call, writes=False, timeout_s=_TIMEOUT_S
                    )
                    parallel = response.parallel_queries
        finally:
            self._parallel, self._asked_s = parallel, math.inf
