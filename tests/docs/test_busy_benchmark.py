"""The benchmark beside a busy thread publishes no figure that a loaded host has flattered."""

import importlib
from pathlib import Path

import pytest


@pytest.fixture
def busy(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    monkeypatch.setattr("sys.getswitchinterval", lambda: 0.005)
    return importlib.import_module("benchmarks.busy")


def test_a_row_is_refused_if_the_thread_never_has_its_core(busy, capsys):
    assert not busy.report_row("ours", lambda: (1000, 50, 0.929))

    assert "[busy]" not in capsys.readouterr().out


def test_a_row_has_the_first_attempt_that_counts(busy, capsys):
    attempts = iter([(1000, 50, 0.5), (1000, 20, 0.93)])

    assert busy.report_row("ours", lambda: next(attempts))

    assert capsys.readouterr().out.splitlines() == [
        "ours: refused, because the busy thread had 50.0% of a core",
        "[busy] ours | Alone: 1,000/s | Beside the thread: 20/s | Switch intervals: 10.0",
    ]
