"""The benchmark of many features selects its rows, runs both sides, and prints their ratios."""

import importlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("grpc")

ROOT = Path(__file__).parents[2]


@pytest.fixture
def costs(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return importlib.import_module("benchmarks.costs.__main__")


@pytest.fixture
def run(costs, monkeypatch, capsys):
    """Return a function that runs the program with some rows, and returns what it has printed."""

    def run(rows, *words):
        monkeypatch.setattr(costs, "ROWS", rows)
        monkeypatch.setattr(sys, "argv", ["costs", "--turns", "1", *words])
        costs.main()
        return capsys.readouterr()

    return run


def row_of(costs, name, **fields):
    """Return a row that takes us a second for each item, and the peer a quarter of a second."""
    return costs.Row(name, lambda _, size: size, "a peer", lambda _, size: size / 4, **fields)


def test_each_row_has_its_own_name(costs):
    names = [row.name for row in costs.ROWS]

    assert len(names) == len({*names})


def test_a_selected_row_shows_its_growth_and_its_ratio_on_each_size(costs, run):
    rows = [row_of(costs, "sum", largest_size=50), row_of(costs, "other")]

    printed = run(rows, "--only", "s*", "--sizes", "10", "100")

    assert printed.out == (
        "[costs] sum | Sizes: 5; 50 | Cost: 5 s; 50 s | Growth: 10.0 | "
        "Compared with: a peer | Ratio: 4.0; 4.0\n"
    )


def test_a_row_shows_its_own_unit(costs, run):
    printed = run([row_of(costs, "memory", unit="MiB")], "--sizes", "8")

    assert "Cost: 8 MiB" in printed.out


def test_an_old_python_does_the_same_job(costs, run):
    old = Path(sys.executable).with_name("old-python")
    row = row_of(costs, "sum")._replace(ours=lambda bench, _: 8 if bench.python == old else 2)

    printed = run([row], "--old-python", str(old), "--sizes", "4", "--json")

    assert json.loads(printed.out) == {
        "row": "sum",
        "peer": "a peer",
        "unit": "s",
        "size": 4,
        "cost": 2,
        "peer_cost": 1,
        "old_cost": 8,
        "ratio": 2,
        "growth": 1,
        "share_of_old": 0.25,
    }


def test_a_pattern_without_a_row_is_refused(costs, run, capsys):
    with pytest.raises(SystemExit):
        run([row_of(costs, "sum")], "--only", "sum", "product")

    assert "no row matches 'product'; --list prints their names" in capsys.readouterr().err
    assert run([row_of(costs, "sum")], "--list").out == "sum\n"


def test_a_row_without_its_program_is_skipped(costs, run):
    printed = run([row_of(costs, "sum", needs=["no-such-program"])])

    assert printed == ("", "sum: skipped without no-such-program\n")


def test_a_failed_row_fails_the_run_but_not_the_later_rows(costs, run, capsys):
    def fail(bench, size):
        return bench.run("sh", "-c", "echo broken >&2; exit 3")

    with pytest.raises(SystemExit, match="1"):
        run([row_of(costs, "first")._replace(ours=fail), row_of(costs, "second")])

    printed = capsys.readouterr()
    assert "broken" in printed.err
    assert printed.out.startswith("[costs] second")


@pytest.mark.slow
def test_a_real_row_runs_beside_its_peer():
    words = "--only", "one chunk, file", "--sizes", "10", "--turns", "1", "--json"
    program = sys.executable, "-m", "benchmarks.costs"

    printed = json.loads(subprocess.check_output([*program, *words], cwd=ROOT))

    assert (printed["row"], printed["size"]) == ("one chunk, file", 10)
    assert printed["ratio"] == printed["cost"] / printed["peer_cost"]
