"""Estimates how many queries the node can run at once without their slowing each other down.

A connection's `Gate`, which holds queries back in an overload, needs that number. Concurrent
queries slow each other down only if they use the CPU, and only the node's process can see whether
they do. So the connection asks that process whenever a query has timed out.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress

from dengine_sm._base.concurrency.loop_thread import LoopThread
from dengine_sm._base.concurrency.threads import measure_parallel
from dengine_sm._connect.calls.router import Router
from dengine_sm.errors import ClientError

_FEW = 32
"""How many concurrent queries are assumed not to slow each other, until the node has answered."""
_OVERDUE_S = 1.0
"""The node counts as busy once a request for its load has had no answer for this long."""
_TIMEOUT_S = 30.0
"""After this time, a request for the node's load is given up, so that a new one can be made."""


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
        """Estimate how many queries the node can run at once without slowing each other down.

        The result is 0 if the node is busy or has failed to answer. The gate calls this for a query
        that has failed, or has ended in an overload. If that query has timed out (`is_late`), the
        node is asked for a new number in the background.
        """
        now_s = time.monotonic()
        if now_s - self._used_s > 2 * self._router.timeout_s:
            self._parallel = _FEW  # the node's last answer is too old to describe its present load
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
                with suppress(ClientError):
                    parallel = await router.sender.grpc.measure_parallel(_TIMEOUT_S)
        finally:
            self._parallel = parallel
            self._asked_s = math.inf
