from __future__ import annotations

import pytest
from rate_limiter import RateLimiter

from dengine_sm.conformance import MachineTests


@pytest.mark.slow
class TestRateLimiter(MachineTests):
    machine = RateLimiter

    def invariant_no_bucket_overflows_or_is_overdrawn(self, limiter: RateLimiter) -> None:
        assert all(0 <= bucket.tokens <= limiter.burst for bucket in limiter.buckets.values())
