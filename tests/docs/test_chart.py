"""The chart and the tables show what benchmarks/ratios.csv and figures.json hold."""

import re
import runpy
from pathlib import Path

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
chart = runpy.run_path(str(BENCHMARKS / "chart.py"))


def generated(rows, figures):
    """Return the text of each generated file, by its path in the repository."""
    texts = chart["generated"](rows, figures)
    return {path.relative_to(BENCHMARKS.parent).as_posix(): text for path, text in texts.items()}


def test_the_chart_and_the_tables_match_the_data():
    texts = chart["generated"](chart["read_rows"](), chart["read_figures"]())

    stale = [path for path, text in texts.items() if path.read_text("utf-8") != text]

    assert stale == [], "run `python -m benchmarks.chart`"


def test_every_measured_table_is_on_the_page_once():
    page = "".join((BENCHMARKS.parent / one).read_text("utf-8") for one in chart["_PAGES"])
    measured = {row["table"] for row in chart["read_rows"]()} | {*chart["read_figures"]()}

    shown = re.findall(r"<!-- (?:ratios|figures): (\w+)", page)

    assert sorted(shown) == sorted(measured)


def test_the_labels_of_the_charts_have_no_backticks():
    texts = chart["generated"](chart["read_rows"](), chart["read_figures"]())

    pictures = "".join(text for path, text in texts.items() if path.suffix == ".svg")

    assert ">peers: 1 caller each<" in pictures
    assert "`" not in pictures


def test_a_table_that_no_page_shows_is_named_and_not_entered():
    figures = {}

    unknown = chart["enter"]([], figures, "[watches] 300 | Ratio: 2\n", "9.9")

    assert (unknown, figures) == (["[watches] 300"], {})


def test_the_output_of_a_benchmark_is_entered(capsys):
    compare = runpy.run_path(str(BENCHMARKS / "measure.py"))["compare"]
    for title in ("bookings, --workers 1", "no such row"):
        compare(title, lambda: 1234, lambda: 4936, "peer 1.0", rounds=1)
    rows = chart["read_rows"]()

    unknown = chart["enter"](rows, {}, capsys.readouterr().out, "9.9")

    assert unknown == ["no such row"]
    texts = generated(rows, {})
    assert "| 1,234/s | peer 1.0 | 0.25 (0.25 to 0.25) | 9.9 |" in texts["docs/benchmarks.md"]
    assert "worker: 1,234 writes/s, 0.25 times the rate of peer 1.0.\n" in texts["README.md"]
    assert "bookings, 1 worker: 0.25" in texts["docs/ratios.svg"]
    assert ">0.25</text>" in texts["docs/ratios.svg"]


def test_a_small_rate_keeps_its_digits(capsys):
    print_ratio = runpy.run_path(str(BENCHMARKS / "measure.py"))["print_ratio"]
    print_ratio("file, 50000 rows: total, hosting", [(1.25, 0.5)], "peer")
    rows = chart["read_rows"]()

    chart["enter"](rows, {}, capsys.readouterr().out, "9.9")

    page = generated(rows, {})["docs/benchmarks.md"]
    assert "| sum over all rows | 1.25/s | peer |" in page


def test_a_count_is_entered():
    rows = chart["read_rows"]()

    chart["enter"](rows, {}, "an idle host: connections      count 7\n", "9.9")

    texts = generated(rows, {})
    assert "| connections | 7 | 9.9 |" in texts["benchmarks/README.md"]


def test_a_reported_row_replaces_the_one_with_its_name(capsys):
    report = runpy.run_path(str(BENCHMARKS / "measure.py"))["report"]
    figures = {"backends": {name: {"Load": "1/s", "Release": "0.1"} for name in "ab"}}
    report("backends", "a", {"Load": "2,000/s"})

    chart["enter"]([], figures, capsys.readouterr().out, "9.9")

    page = generated(chart["read_rows"](), figures)["benchmarks/README.md"]
    head = "| Backend | Load | Release |\n|---|---:|---:|\n"
    assert head + "| a | 2,000/s | 9.9 |\n| b | 1/s | 0.1 |\n" in page
    assert chart["of_other_releases"]([], figures, "9.9") == ["backends"]


def test_the_figures_of_other_releases_are_dropped():
    rows, figures = chart["read_rows"](), chart["read_figures"]()
    output = "an idle host: connections   count 7\n[backends] 300 | Ratio: 2\n"
    chart["enter"](rows, figures, output, "9.9")

    chart["drop_other_releases"](rows, figures, "9.9")

    texts = generated(rows, figures)
    pages = texts["docs/benchmarks.md"] + texts["benchmarks/README.md"]
    regions = "".join(re.findall(r"(?s)<!-- (?:ratios|figures):.*?<!-- end -->", pages))
    shown = re.findall(r"(?m)^\|.*\d.*", regions)
    assert shown == ["| 300 | 2 |", "| connections | 7 |"]
    assert re.findall(r"\*Release (.*)\*", regions) == ["9.9", "9.9"]
