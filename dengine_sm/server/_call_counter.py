"""The counter of calls, which a `Machine` and a custom state machine share."""

from prometheus_client.core import CounterMetricFamily


def calls_family() -> CounterMetricFamily:
    """Return `dengine_sm_calls_total`, without any series yet."""
    text = "Commands, queries, timers and attempts at tasks that have ended."
    return CounterMetricFamily("dengine_sm_calls", text, labels=["kind", "name", "outcome"])
