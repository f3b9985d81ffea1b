from __future__ import annotations

import pytest
from jobs import MAX_ATTEMPTS, Jobs

from dengine_sm.conformance import MachineTests


@pytest.mark.slow
class TestJobs(MachineTests):
    machine = Jobs

    def invariant_a_job_is_in_one_place(self, jobs: Jobs) -> None:
        numbers = [*jobs.waiting, *jobs.leased, *jobs.given_up]
        assert len(numbers) == len(set(numbers))

    def invariant_each_lease_has_its_timer(self, jobs: Jobs) -> None:
        assert {lease.ends for lease in jobs.leased.values()} == set(jobs.timers)

    def invariant_a_waiting_job_has_attempts_left(self, jobs: Jobs) -> None:
        assert all(job.attempts < MAX_ATTEMPTS for job in jobs.waiting.values())
