"""The metrics of an application's commands, queries, timers and tasks."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import HistogramMetricFamily, Metric

from dengine_sm._base.reporting.histogram import BOUNDS_S, buckets_of
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.application._model.operations import Query
from dengine_sm.application._node_side.state_machine import Application
from dengine_sm.application._runtime.call_metrics import OUTCOMES, CallMetrics, Series
from dengine_sm.node import Node
from dengine_sm.node._internal import machine_of
from dengine_sm.server._call_counter import calls_family


def count_queries(node: Node, request: node_pb.ReportQueriesRequest) -> None:
    """Add the local queries that another process has reported to the node's metrics."""
    state = machine_of(node).state
    state.metrics.merge(
        Series("query", query.name, query.outcome, query.counts[:], query.sum_s)
        for query in request.queries
        # Unknown names and outcomes are dropped. The sender may have other code, and the number of
        # label values must stay bounded.
        if isinstance(state.newest.operations.get(query.name), Query)
        and query.outcome in OUTCOMES
        and len(query.counts) == len(BOUNDS_S) + 1
    )


def metrics(node: Node) -> Iterator[Metric]:
    """Yield how many calls have ended, and how long they took."""
    application = machine_of(node)
    if not isinstance(application, Application):
        return

    series = application.state.metrics.series()
    # Every counter is exported from the start, as 0. Otherwise Prometheus's `increase` would miss a
    # first failure.
    totals: dict[tuple[str, str], dict[str, int]] = {}
    for name, operation in application.state.newest.operations.items():
        if operation.is_read_only:
            totals["query", name] = dict.fromkeys(OUTCOMES, 0)
        else:
            totals["command", name] = dict.fromkeys(OUTCOMES, 0)
            totals["timer", name] = {"failed": 0, "rejected": 0}

    for counted in series:
        counts = totals.setdefault((counted.kind, counted.name), dict.fromkeys(OUTCOMES, 0))
        counts[counted.outcome] = sum(counted.counts)

    calls = calls_family()
    for labels, counts in totals.items():
        for outcome, count in counts.items():
            calls.add_metric([*labels, outcome], count)
    yield calls

    text = "How long these calls took."
    by_name = CallMetrics()
    by_name.merge(counted._replace(outcome="") for counted in series)
    durations = HistogramMetricFamily(
        "dengine_sm_call_duration_seconds", text, labels=["kind", "name"]
    )
    for counted in by_name.series():
        durations.add_metric(
            [counted.kind, counted.name], buckets_of(counted.counts), counted.sum_s
        )
    yield durations
