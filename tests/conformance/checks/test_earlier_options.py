"""An earlier version gets the options of the tested one, so that the upgrade is tested."""

from dataclasses import dataclass

import attrs
import pytest
from conformance.trials import after, with_few_histories

from dengine_sm import SimpleStateMachine
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.upgrades import check_readable_formats
from dengine_sm.conformance._machine_class import class_subject


@dataclass
class OldOptions:
    rate: int


@dataclass
class Options(OldOptions):
    note: str = ""


class Unannotated(SimpleStateMachine):
    snapshot_format = "points/1"

    def __init__(self, options):
        self._rate = options.rate
        self.total = 0

    def apply(self, command):
        self.total += self._rate

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Annotated(Unannotated):
    def __init__(self, options: OldOptions):
        super().__init__(options)


class Sound(Unannotated):
    snapshot_format = "points/2"
    readable_formats = ("points/1",)

    def __init__(self, options: Options):
        super().__init__(options)


class Forgetful(Sound):
    def load(self, path):
        if self.loaded_format != "points/1":
            super().load(path)


@pytest.mark.slow
@pytest.mark.parametrize(("earlier", "name"), [(Annotated, "Forgetful"), (Unannotated, "Sound")])
def test_the_upgrade_from_a_class_with_options_is_tested(earlier, name, tmp_path):
    subject = attrs.evolve(
        class_subject(f"{__name__}:{name}", {"rate": 3, "note": "new"}),
        workload=Workload("points", [b"order"], queries=[b"total"]),
        earlier_versions=[earlier],
    )

    is_faulty = name == "Forgetful"
    check = with_few_histories(check_readable_formats) if is_faulty else check_readable_formats

    findings, not_tested = after(check, subject, tmp_path)

    assert bool(findings) == is_faulty
    assert not not_tested
