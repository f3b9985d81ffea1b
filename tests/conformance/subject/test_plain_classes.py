"""The kit on a class without a base class."""

import attrs
import pytest
from conformance.trials import after
from hypothesis.strategies import sampled_from

from dengine_sm import Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.reloads import reload_and_probe
from dengine_sm.conformance._subject.subject import Subject


@attrs.define(weakref_slot=False)
class Tally:
    snapshot_format = "tally/1"
    total: int = 0

    def apply(self, command):
        self.total += len(command)

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Forgetful(Tally):
    def load(self, path):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Tally, Forgetful])
def test_the_reads_of_a_workload_get_the_authors_object(tmp_path, cls):
    workload = Workload("tally", sampled_from([b"a", b"bb"]), reads={"all": attrs.astuple})

    findings, _ = after(reload_and_probe, Subject(cls, Survives.NOTHING, workload), tmp_path)

    assert bool(findings) == (cls is Forgetful)
