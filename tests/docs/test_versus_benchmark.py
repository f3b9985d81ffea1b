"""Our side of the benchmark beside d-engine runs. The other side needs a long build of Rust."""

import importlib
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RUST = (ROOT / "benchmarks/dengine/src/main.rs").read_text()


@pytest.fixture
def versus(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    monkeypatch.setattr("gc.freeze", lambda: None)  # it would hide the garbage of other tests
    return importlib.import_module("benchmarks.versus")


@pytest.mark.parametrize("kind", ["chunks", "snapshot", "node"])
def test_both_sides_time_each_step_of_the_table(versus, tmp_path, kind):
    shown = {step for work in versus.WORKS if work.kind == kind for step in work.steps}
    work = versus.Work(kind, "file", rows=30, width=7, steps=[*shown])
    versus.write_rows(tmp_path / "rows", work.rows)

    times = versus.our_times(work, tmp_path / "rows", tmp_path)

    assert shown <= times.keys() <= {*re.findall(r'"([a-z ]+)"', RUST)}


def test_both_sides_read_the_same_rows(versus):
    theirs = {name: int(text) for name, text in re.findall(r"const (\w+): usize = (\w+);", RUST)}

    assert theirs == {name: getattr(versus, f"_{name}") for name in theirs} != {}


def test_the_ratio_is_our_time_over_theirs_in_each_round(versus, capsys):
    versus.report_row("apply", ours=[2, 9, 4], theirs=[2, 1, 1], unit="µs")

    assert capsys.readouterr().out == (
        "[versus] apply | d-engine: 1.00 µs | Ours: 4.00 µs | "
        "Ours ÷ d-engine: 4.00 (1.00 to 9.00)\n"
    )
