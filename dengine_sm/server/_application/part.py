"""Collects the handlers that the server uses only for a `Machine`, as a `ServerPart`."""

from __future__ import annotations

from dengine_sm._tools.application import past_marks
from dengine_sm.application._node_side.state_machine import Application
from dengine_sm.application._runtime import purge
from dengine_sm.errors import ConfigError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.server._application import calls, jobs, metrics, pages
from dengine_sm.server._part import ServerPart


class _MachinePart:
    call_machine = staticmethod(calls.call_machine)
    watch_query = staticmethod(calls.watch_query)
    list_jobs = staticmethod(jobs.list_jobs)
    change_jobs = staticmethod(jobs.change_jobs)
    answer_page = staticmethod(pages.answer_page)
    count_queries = staticmethod(metrics.count_queries)
    later_marks = staticmethod(past_marks.later_marks)
    metrics = staticmethod(metrics.metrics)

    async def erase(self, node: Node) -> None:
        # Only an `Application` is asked to erase. A class that wraps one may forward its attribute
        # `__service__`, and so get this part, but have an evaluator that knows no such request.
        request = purge.FIRST_REQUEST if isinstance(machine_of(node), Application) else None
        while request is not None:
            result = await core_of(node).commit_own(request)
            if not result.succeeded:
                raise ConfigError(f"nothing was purged: {(result.value or b'').decode()}")
            request = result.value


PART: ServerPart = _MachinePart()
