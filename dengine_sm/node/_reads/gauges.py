"""Asks a custom machine for its gauges, so that a failure or a delay costs only those gauges."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from typing import Any, Literal, TypeAlias

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._adapters.gauges import Gauges, SeriesByGauge, gauges_in
from dengine_sm._base.reporting.short_traceback import one_line
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import NotRunningError
from dengine_sm.node._reads.reads import Reads
from dengine_sm.node._state.machine_manager import MachineManager

_Spawn: TypeAlias = Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]]
_Trouble: TypeAlias = Literal["late", "faulty"]

_ANSWER_S = 0.9
"""How long a scrape waits for the gauges. Its readiness probe may take as long meanwhile."""
_QUIET_S = 600.0
"""The least time between two warnings of one kind. Their texts may differ at every scrape."""

logger = logging.getLogger("dengine_sm.node")


class GaugeReader:
    """Calls the `prometheus_metrics` of a node's machine like a query, one call at a time.

    Args:
        manager: has the machine.
        reads: runs the call.
        spawn: creates a task that the node's stop cancels.
    """

    def __init__(self, manager: MachineManager, reads: Reads, spawn: _Spawn) -> None:
        self._manager = manager
        self._reads = reads
        self._spawn = spawn
        self._asking: asyncio.Task[SeriesByGauge] | None = None
        self._warned_at_s: dict[_Trouble, float] = {}

    async def read(self) -> SeriesByGauge:
        """Return the valid gauges of this host's state, or none if they do not come in time."""
        state = self._manager.in_use
        if state is None or state.can.prometheus_metrics is None:
            return {}

        # Scrapes share a call that has not ended. Otherwise each scrape of a method that hangs
        # would take another thread from the queries.
        if self._asking is None or self._asking.done():
            self._asking = self._spawn(self._ask())
        asking = self._asking

        await asyncio.wait([asking], timeout=_ANSWER_S)
        if not asking.done():
            cause = "it is slow, or waits for a command, a query or a snapshot"
            self._warn("late", f"has not answered within {_ANSWER_S} s: {cause}")
            return {}
        return {} if asking.cancelled() else asking.result()

    async def _ask(self) -> SeriesByGauge:
        # No error may leave this task, because it would stop the node.
        try:
            gauges = await self._reads.run(ReadConsistency.EVENTUAL, _gauges_of, is_query=True)
        except NotRunningError:
            return {}  # the node reports its own stop or failure
        except Exception as exc:
            self._warn("faulty", f"could not be called: {one_line(exc)}")
            return {}

        if gauges.problems:
            first, *others = gauges.problems
            more = f" (and {len(others)} more)" if others else ""
            self._warn("faulty", f"breaks READ-6: {first}{more}")
        return gauges.series

    def _warn(self, trouble: _Trouble, text: str) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._warned_at_s.get(trouble, -math.inf) + _QUIET_S:
            self._warned_at_s[trouble] = now_s
            name = self._manager.source.name
            logger.warning("gauges are left out: prometheus_metrics of %r %s", name, text)


def _gauges_of(can: Capabilities) -> Gauges:
    """Call the machine's method in this thread, and turn its exception into a problem.

    That includes a `CorruptionError`. If every scrape had the state rebuilt, the node would stop.
    """
    assert can.prometheus_metrics is not None
    try:
        return gauges_in(can.prometheus_metrics())
    except BaseException as exc:
        if isinstance(exc, NotRunningError) and not can.machine.is_running():
            raise  # `Reads.run` asks the machine that has replaced this one, if there is one
        return Gauges({}, [f"it has raised {one_line(exc)}{raised_at(exc)}"])
