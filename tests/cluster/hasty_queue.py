"""The third version of the example queue, for a host that switches without the minute of grace."""

from dengine_sm_queue import JobQueueV3

from dengine_sm.node import _switch

__all__ = ["JobQueueV3"]

_switch._GRACE_S = 1.0
_switch._STAGGER_S = 0.0
