"""Takes a blocking caller's query of a `Machine` to the node, if the query cannot run locally."""

from __future__ import annotations

import time

from dengine_sm._base.concurrency.loop_thread import too_late
from dengine_sm._base.concurrency.overload.shed import is_spared
from dengine_sm._connect.application.local_reads import LocalReader
from dengine_sm._connect.application.router import MachineRouter
from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.dispatcher import Dispatcher
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm.contract import ApplyResult


class MachineDispatcher(Dispatcher):
    """Takes the calls of a `Machine`'s connection from the callers' threads to the node.

    A blocking query goes straight to the primary worker's command socket if it can, without the
    connection's background thread.
    """

    router: MachineRouter
    local: LocalReader | None

    def __init__(self, router: MachineRouter, local: LocalReader | None) -> None:
        self._is_closing = False
        self._blocked: set[Call] = set()
        """The commands that blocking callers wait for. A close gives them a short time to end."""
        self._takes_queries: tuple[CodeFingerprint | None, bool] = None, False
        """A cached pair: the primary worker that the last query found, and whether queries may be
        sent to it over the command socket. They may not if that worker has other code.
        """
        super().__init__(router, local)

    def execute(self, call: Call) -> ApplyResult:
        """Commit a command at most once. A close meanwhile gives it a short time to end."""
        try:
            self._blocked.add(call)
            return super().execute(call)
        finally:
            self._blocked.discard(call)

    def query(self, query: bytes, schema_error: Exception | None) -> ApplyResult:
        """Have the node run a query, and block until it has a result; see `MachineRouter.query`."""
        asked = query, schema_error
        return self.gate.run(self._ask, self.router.timeout_s, asked, self.load.parallel)

    def _ask(self, asked: tuple[bytes, Exception | None], waited_s: float) -> ApplyResult:
        query, schema_error = asked
        router = self.router
        began_s = time.monotonic() - waited_s

        if schema_error is None and (result := self._try_query(query, waited_s)) is not None:
            return result

        if (spent_s := time.monotonic() - began_s) >= router.timeout_s:
            raise self.for_caller(too_late(router.timeout_s, False))
        work = router.query(query, schema_error, is_spared(), spent_s)
        return self.run(work, router.timeout_s, False, began_s)

    def _try_query(self, query: bytes, waited_s: float) -> ApplyResult | None:
        """Send a query over the command socket, if the primary worker has the same code.

        Return None if the router has to send the query instead.
        """
        worker = self.worker
        # The router sends the first query, because it tells the election that this process forwards
        # queries.
        if worker is None or not worker.forwards_queries or self._is_closing:
            return None

        own_state = worker.own
        (known_primary, takes_queries) = self._takes_queries
        if (primary := own_state.primary) is not known_primary:
            takes_queries = primary is not None and not own_state.has_other_code
            self._takes_queries = primary, takes_queries

        if not takes_queries or (socket := self.query_sockets.take()) is None:
            return None

        return self._send_query(socket, primary, query, waited_s)

    def _has_direct_calls(self) -> bool:
        is_running = self._blocked or (self.local and self.local.running)
        return bool(is_running) or super()._has_direct_calls()

    def _finish_direct_calls(self) -> None:
        self._is_closing = True
        self.call_soon(self.router.prepare_close)
        super()._finish_direct_calls()
        if self.local is not None:
            self.local.close()
