"""The soak runs to its end, reports by thirds, and notices what it promises to notice."""

import importlib
import json
from pathlib import Path

import psutil
import pytest


@pytest.fixture
def soak(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("benchmarks.soak")


@pytest.mark.slow
def test_a_short_soak_measures_each_process_and_loses_nothing(soak, tmp_path, capsys):
    soak.run(tmp_path, soak.Plan(minutes=0.01), as_json=True)

    report = json.loads(capsys.readouterr().out)
    assert report["orders"] > 0
    assert report["problems"] == []
    assert [*report["thirds"]["memory_mib"]] == ["primary worker", "second worker", "client"]
    assert min(report["thirds"]["disk_mib"]["directory"]) > 2

    children = psutil.Process().children(recursive=True)
    assert not [child for child in children if "--multiprocessing-fork" in child.cmdline()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sequences", "problem"),
    [
        ([1, 3], "host reads 2 commands of host, expected 3"),
        ([1, 2], "host reads 2 commands of host, expected 3"),
        ([1, 2, 2, 3], "host reads 1 repetitions of host, which resent 0"),
    ],
)
def test_a_lost_or_doubled_command_is_noticed(soak, sequences, problem):
    shop = importlib.import_module("benchmarks.soak_machine").Shop()
    for sequence in sequences:
        shop.place("host", sequence, b"")

    progress = soak.Progress(pid=0, acknowledged=3, ledger=shop.ledger())

    assert problem in soak.problems_in({"host": progress})
