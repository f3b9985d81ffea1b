"""The benchmark beside a busy thread publishes no figure that a loaded host has flattered."""

import importlib
from pathlib import Path

import pytest


@pytest.fixture
def busy(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    monkeypatch.setattr("sys.getswitchinterval", lambda: 0.005)
    module = importlib.import_module("benchmarks.busy")
    monkeypatch.setattr(module, "IS_FREE_THREADED", False)
    return module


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


def test_a_free_threaded_row_has_a_table_of_its_own(busy, capsys):
    busy.IS_FREE_THREADED = True

    assert busy.report_row("ours", lambda: (1000, 700, 0.8))

    assert capsys.readouterr().out == (
        "[busy_without_gil] ours | Alone: 1,000/s | Beside the thread: 700/s | Ratio: 0.70\n"
    )


@pytest.mark.parametrize("is_free_threaded", [False, True])
def test_no_figure_counts_as_free_threaded_while_the_gil_is_on(busy, monkeypatch, is_free_threaded):
    busy.IS_FREE_THREADED = is_free_threaded
    monkeypatch.setattr("sys._is_gil_enabled", lambda: True, raising=False)

    with pytest.raises(SystemExit, match="the GIL is on"):
        busy.require_no_gil()
