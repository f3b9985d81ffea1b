"""The loader and the kit name the cause of a bad snapshot."""

import importlib
import sys

import attrs
import pytest
from conformance.plugins.lives import Notes
from support.wrappers import Wrapper

from dengine_sm import PluginError, Survives
from dengine_sm._adapters.simple.boundary import adapted
from dengine_sm.conformance._checks.snapshot import install_and_go_on
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS
from dengine_sm.plugins._loader.trial_run import check_machine


class OwnChecksum(Wrapper):
    wrapped = Notes

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        return (await self.inner.generate_snapshot_data(new_snapshot_dir, last_included))[::-1]

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        metadata = attrs.evolve(metadata, checksum=metadata.checksum[::-1])
        await self.inner.apply_snapshot_from_file(metadata, snapshot_path)


@pytest.fixture
def trial(tmp_path):
    trial = Trial(Subject(OwnChecksum, Survives.NOTHING, Notes.workload), "quick", tmp_path)
    trial.shrinking_steps = 0
    return trial


def test_the_loader_names_the_function_for_a_checksum():
    with pytest.raises(PluginError, match=r"1 place:\n.*checksum_of.*test_snapshot.py:"):
        check_machine("mine", adapted(OwnChecksum), Survives.NOTHING)


@pytest.mark.slow
def test_the_kit_names_it_too_and_blames_no_files(trial):
    with trial.case([[(b"put a tea", 0)]]) as case:
        install_and_go_on(case)
    assert trial.findings == {}

    with pytest.raises(pytest.fail.Exception, match=r"checksum_of.*\n.*test_snapshot.py:"):
        CHECKS["SNAP-1"](None, trial)


def test_a_state_in_memory_needs_no_bounded_snapshots(trial):
    with pytest.raises(pytest.skip.Exception, match="not bound: the machine keeps no state"):
        CHECKS["SNAP-4"](None, trial)


def test_an_error_has_its_line_in_a_module_that_is_named_like_one_of_python(tmp_path, monkeypatch):
    (tmp_path / "mailbox.py").write_text("def save(self, path):\n    raise KeyError")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "mailbox", None)
    del sys.modules["mailbox"]

    class Mailbox(Notes):
        save = importlib.import_module("mailbox").save

    with pytest.raises(PluginError, match=r"KeyError.*mailbox.py:2"):
        check_machine("mine", adapted(Mailbox), Survives.NOTHING)
