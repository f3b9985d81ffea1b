"""A rate limiter that many processes share: a token bucket for each client.

Run it: `python examples/rate_limiter.py`
"""

from __future__ import annotations

import tempfile
from datetime import datetime, timedelta
from pathlib import Path

import attrs

from dengine_sm import Machine, command, connect


@attrs.frozen
class Bucket:
    """What a client has left."""

    tokens: float
    filled: datetime


class RateLimiter(Machine):
    """Each client may make `burst` calls at once, and `per_second` in the long run."""

    buckets: dict[str, Bucket]
    burst: int = 5
    per_second: float = 2.0

    @command
    def allow(self, client: str) -> bool:
        """Tell whether a client may make a call now."""
        bucket = self.buckets.get(client, Bucket(self.burst, self.now))
        new = (self.now - bucket.filled) / timedelta(seconds=1) * self.per_second
        tokens = min(float(self.burst), bucket.tokens + new)
        self.buckets[client] = Bucket(tokens - (tokens >= 1), self.now)
        return tokens >= 1


def main(data_dir: Path) -> None:
    """Make ten calls at once."""
    limiter = connect(RateLimiter, data_dir)
    with limiter.serve():
        answers = [limiter.execute(RateLimiter.allow, "alice") for _ in range(10)]
        print(f"{sum(answers)} of {len(answers)} calls were allowed")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory))
