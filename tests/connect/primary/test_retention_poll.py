"""The node's poll reads the files of the retention only when they have changed."""

import math
import os

from connect.election_clock import worker_state
from support.sums import Sum

from dengine_sm import connect
from dengine_sm.config import HistorySection
from dengine_sm.node._internal import core_of


def test_a_write_causes_no_reading_and_a_new_retention_is_seen_at_once(tmp_path, monkeypatch):
    for name, value in ("retention._RETENTION_S", math.inf), ("schedule._POLL_S", 3600):
        monkeypatch.setattr(f"dengine_sm.node._snapshots.{name}", value)
    with connect(Sum, tmp_path).serve() as primary:
        primary.execute(b"add 1")
        purger, reads = core_of(worker_state(primary).node).snapshotter.purger, []
        history = purger.history
        purger.history = lambda: reads.append(1) or history()
        os.utime(tmp_path / ".connect", (1, 1))

        for _ in range(3):
            primary.execute(b"add 1")
            assert (purger.polled_history().max_age_s, reads) == (0, [1])

        with connect(Sum, tmp_path, history=HistorySection(max_age_s=60)).serve() as other:
            other.execute(b"add 1")
            assert purger.polled_history().max_age_s == 60
