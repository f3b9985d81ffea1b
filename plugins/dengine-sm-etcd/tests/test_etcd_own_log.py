"""A process finds the log that it has data of, whichever other log its endpoints show."""

import pytest
from etcd_machinery import one_member

from dengine_sm import CommitLogError, Machine, command, connect

pytestmark = pytest.mark.slow


class Counter(Machine):
    count: int = 0

    @command
    def add(self, amount: int) -> int:
        self.count += amount
        return self.count


def add(amount, *clusters, **options):
    hosts = ",".join(f"127.0.0.1:{one.ports[0]}" for one in clusters)
    with connect(Counter, f"etcd://{hosts}/log", **options).serve() as counter:
        return counter.execute(Counter.add, amount)


def test_a_process_that_may_create_no_log_finds_its_own_of_two(tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "caches"))
    with one_member(tmp_path / "real") as real, one_member(tmp_path / "other") as other:
        add(1, real)
        assert add(1, other, real, create=False) == 2
        add(100, other)

        assert add(1, other, real, create=False) == 3

        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "empty"))
        with pytest.raises(CommitLogError, match="belong to different etcd clusters"):
            add(1, other, real, create=False)
