"""Takes the queries of a `Machine` that the node has to answer from their blocking callers."""

from __future__ import annotations

import time

from dengine_sm._base.loop_thread import too_late
from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.dispatcher import Dispatcher
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm.application._hosted.connect.local_reads import LocalReader
from dengine_sm.application._hosted.connect.router import Decode, MachineRouter
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ProposalOutcomeUnknown


class MachineDispatcher(Dispatcher):
    """Sends blocking queries past the background thread where it can."""

    router: MachineRouter
    local: LocalReader | None

    def __init__(self, router: MachineRouter, local: LocalReader | None) -> None:
        self._is_closing = False
        self._blocked: set[Call] = set()
        """The commands of blocking callers. A close lets them go on waiting for a node briefly."""
        self._takes_queries: tuple[CodeFingerprint | None, bool] = None, False
        """The host that got the last query, and whether queries to it use the command socket."""
        super().__init__(router, local)

    def execute(self, call: Call) -> ApplyResult:
        """Commit a command as a `Dispatcher` does."""
        try:
            self._blocked.add(call)
            return super().execute(call)
        finally:
            self._blocked.discard(call)

    def query(self, query: bytes, decode: Decode, schema_error: Exception | None) -> ApplyResult:
        """Do what `MachineRouter.query` does, for a caller that blocks."""
        router, began_s = self.router, time.monotonic()
        if schema_error is None and (result := self._try_query(query)) is not None:
            return result
        if (spent_s := time.monotonic() - began_s) >= router.timeout_s:
            raise self.for_caller(too_late(router.timeout_s, False))
        work = router.query(query, decode, schema_error, spent_s)
        return self.run(work, router.timeout_s, False, began_s)

    def _try_query(self, query: bytes) -> ApplyResult | None:
        """Ask a host with the same code over the command socket; None leaves it to the router."""
        worker = self.worker
        # The router sends the first query, because it tells the election that there are any.
        if worker is None or not worker.forwards_queries or self._is_closing:
            return None
        own, (known, takes_queries) = worker.own, self._takes_queries
        if (primary := own.primary) is not known:
            takes_queries = primary is not None and not own.has_other_code
            self._takes_queries = primary, takes_queries
        if not takes_queries or (socket := self.query_sockets.take()) is None:
            return None
        try:
            result = socket.send(query, is_query=True)
        except ProposalOutcomeUnknown as exc:
            if not isinstance(exc.__cause__, TimeoutError):  # it has stopped, or is of 0.4.0
                self._takes_queries = primary, False
            return None
        finally:
            self.query_sockets.put_back(socket)
        return result if worker.own.primary is primary else None  # a successor may have other code

    def _has_direct_calls(self) -> bool:
        is_running = self._blocked or (self.local and self.local.running)
        return bool(is_running) or super()._has_direct_calls()

    def _finish_direct_calls(self) -> None:
        self._is_closing = True
        self.call_soon(self.router.prepare_close)
        super()._finish_direct_calls()
        if self.local is not None:
            self.local.close()
