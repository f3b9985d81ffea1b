"""Calls the `prometheus_metrics` of a four-method machine, in the machine's thread."""

from __future__ import annotations

import inspect
from functools import wraps

from dengine_sm._adapters.gauges import detached
from dengine_sm._adapters.simple.overrides import has_method
from dengine_sm._adapters.simple.runner import Runner
from dengine_sm._base.signatures import attribute, mismatches
from dengine_sm.contract import SupportsMetrics

_NAME = "prometheus_metrics"


def offered_metrics(runner: Runner) -> dict[str, object]:
    """Return the adapter's `prometheus_metrics` by name, if the author's class has that method."""
    if not has_method(runner.cls, _NAME):
        return {}

    # No object of the class exists before the start. So a stand-in binds the method.
    member = inspect.getattr_static(runner.cls, _NAME)
    method = member.__get__(object(), runner.cls) if hasattr(member, "__get__") else member

    expected = SupportsMetrics.prometheus_metrics
    if attribute(method, "__func__") is expected or mismatches(expected, method):
        return {_NAME: method}  # the loader reports such a method, and the node never calls it

    @wraps(method)
    def prometheus_metrics() -> object:
        return runner.read_as_query(_copied_metrics)

    return {_NAME: prometheus_metrics}


def _copied_metrics(machine: SupportsMetrics) -> object:
    # The result may be a part of the state, which only the machine's thread may read.
    return detached(machine.prometheus_metrics())
