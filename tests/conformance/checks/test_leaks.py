"""START-2 tells a leak from a pool that is still filling."""

import os
import threading

import pytest
from conformance.plugins import engines
from conformance.plugins.broken_tallies import subject_of
from conformance.trials import ShortTrial
from support.tallies import Tally

from dengine_sm import StorageError
from dengine_sm.conformance._suite import CHECKS

pytestmark = pytest.mark.slow
IS_IN_PYTEST = False


@pytest.fixture(autouse=True)
def _hold_resources_only_in_other_processes(monkeypatch):
    monkeypatch.setitem(globals(), "IS_IN_PYTEST", True)


def hold_a_thread_with_a_descriptor():
    if not IS_IN_PYTEST:
        os.open(os.devnull, os.O_RDONLY)
        threading.Thread(target=threading.Event().wait, daemon=True).start()


class Pooled(engines.DictEngine):
    """An engine whose library has one pool for the whole process.

    The pool grows at every `step`th use, until it has the size `limit`.
    """

    uses, step, limit = 0, 5, 20

    def open(self):
        super().open()
        Pooled.uses += 1
        if Pooled.uses % self.step == 0 and Pooled.uses // self.step <= self.limit:
            hold_a_thread_with_a_descriptor()


class FillsItsPoolAtOnce(Pooled):
    step, limit = 1, 64


class HasAHugePool(Pooled):
    limit = 512


class LeaksAtItsFirstWrite(engines.OnDisk):
    def open(self):
        super().open()
        self.has_written = False

    def write(self, rows):
        if not self.has_written:
            hold_a_thread_with_a_descriptor()
        self.has_written = True
        super().write(rows)


class LeaksInAFailedStart(Tally):
    async def start(self):
        if not self.directory.is_dir():
            hold_a_thread_with_a_descriptor()
            raise StorageError("no directory")
        await super().start()


@pytest.mark.parametrize(
    ("engine", "warnings"), [(Pooled, 0), (FillsItsPoolAtOnce, 0), (HasAHugePool, 2)]
)
def test_a_pool_is_no_leak(engine, warnings, tmp_path, fork_server):
    trial = ShortTrial(engines.subject_of(engine), tmp_path, fork_server)

    CHECKS["START-2"](None, trial)

    assert sum("pool that has a limit" in str(one) for one in trial.properties) == warnings


@pytest.mark.parametrize(
    "subject", [engines.subject_of(LeaksAtItsFirstWrite), subject_of(LeaksInAFailedStart)]
)
def test_a_leak_in_each_restart_is_found(subject, tmp_path, fork_server):
    trial = ShortTrial(subject, tmp_path, fork_server)

    with pytest.raises(pytest.fail.Exception, match=r"(?s)descriptors after 20 .*threads after 20"):
        CHECKS["START-2"](None, trial)
