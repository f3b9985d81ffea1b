"""Generates the chart and the tables of figures from ratios.csv and figures.json.

    python -m benchmarks.chart [--release 0.14.0 [--drop-others] OUTPUT...]

Each OUTPUT holds what a benchmark has printed. A line of `measure.compare` replaces the figures of
the row of ratios.csv that has the same `title`. A row without a peer has a count, not a rate, and a
row without a figure is not shown. A line of `measure.report` sets a row of a table in figures.json.
To show another row or table, first add it without figures to its file.
"""

from __future__ import annotations

import argparse
import csv
import json
import math
import re
from html import escape
from itertools import cycle, groupby
from pathlib import Path

ROOT = Path(__file__).parents[1]
DATA = ROOT / "benchmarks/ratios.csv"
FIGURES = ROOT / "benchmarks/figures.json"
_PAGES = (
    "README.md",
    "benchmarks/README.md",
    "docs/benchmarks.md",
    "docs/operate/peers.md",
)
_HEADLINE = {
    "custom, 10000 keys: 1 x 32 writers": "A custom state machine on a directory, with 32 threads",
    "custom, 10000 keys: 1 x a batch": "The same class on a directory, with `execute_many`",
    "custom, 10000 keys: 3 x 10 writers, peers": "Three hosts as peers, with 10 threads each",
    "bookings, --workers 1": "A `Machine` on a directory, in one FastAPI worker",
    "one write, first": "A `Machine` on a PostgreSQL log, with one caller",
}
"""The README's list: the title of each row, and its name there."""
_HEADINGS = {
    "custom": "A custom state machine",
    "three": "A custom state machine on three hosts",
    "tpcc": "Derived from TPC-C",
    "file": "A Machine on a directory",
    "replicas": "A Machine on PostgreSQL",
    "services": "A web service",
    "tasks": "Tasks",
}
_PRINTED = re.compile(
    r"^(?P<title>.+?) +(?P<rate>[\d,.]+)/s +(?P<peer>.+?) +[\d,.]+/s +"
    r"ratio (?P<ratio>[\d.]+) +\((?P<low>[\d.]+) to (?P<high>[\d.]+)\)$",
    re.M,
)
_COUNTED = re.compile(r"^(?P<title>.+?) +count (?P<rate>[\d.]+)$", re.M)
_REPORTED = re.compile(r"^\[(?P<table>\w+)\] (?P<row>.+?) \| (?P<cells>.+)$", re.M)
_UNMEASURED = "This has not been measured yet.\n"
_WIDTH, _LEFT, _RIGHT, _LINE = 720, 270, 660, 20
_TIMES = "\N{MULTIPLICATION SIGN}"
_COLOURS = "#0072b2", "#56b4e9", "#009e73", "#e69f00", "#d55e00", "#cc79a7", "#888"
# The chart has a background of its own, since a page's theme may differ from the system's.
_STYLE = """
svg { color: #1f2328; font: 13px system-ui, sans-serif }
text { fill: currentColor } line { stroke: currentColor }
.paper { fill: #fff } .faster { fill: #54aeff } .slower { fill: #f0883e }
@media (prefers-color-scheme: dark) {
  svg { color: #e6edf3 }
  .paper { fill: #0d1117 } .faster { fill: #1f6feb } .slower { fill: #bd561d }
}
"""

Row = dict[str, str]
Figures = dict[str, dict[str, Row]]
"""By table, row and column: the text of a cell."""


def read_rows() -> list[Row]:
    with DATA.open(newline="") as file:
        return list(csv.DictReader(file))


def read_figures() -> Figures:
    return json.loads(FIGURES.read_text("utf-8"))


def enter(rows: list[Row], figures: Figures, output: str, release: str) -> list[str]:
    """Put a benchmark's figures into the rows, and return the titles that have no row."""
    by_title, unknown = {row["title"]: row for row in rows}, []
    for line in (*_PRINTED.finditer(output), *_COUNTED.finditer(output)):
        if row := by_title.get(line["title"]):
            row.update(line.groupdict(), rate=line["rate"].replace(",", ""), release=release)
        else:
            unknown.append(line["title"])
    for line in _REPORTED.finditer(output):
        cells = dict(cell.split(": ", 1) for cell in line["cells"].split(" | "))
        if line["table"] in figures:
            figures[line["table"]][line["row"]] = cells | {"Release": release}
        else:
            unknown.append(f"[{line['table']}] {line['row']}")
    return unknown


def of_other_releases(rows: list[Row], figures: Figures, release: str) -> list[str]:
    """Return the tables that have a figure which was not measured for a release."""
    measured = [(row["table"], row["release"]) for row in rows if row["release"]]
    measured += [(name, row["Release"]) for name in figures for row in figures[name].values()]
    return sorted({table for table, its in measured if its != release})


def drop_other_releases(rows: list[Row], figures: Figures, release: str) -> None:
    """Remove the figures that were not measured for a release."""
    for row in rows:
        if row["release"] != release:
            row.update(dict.fromkeys(("ratio", "low", "high", "rate", "release"), ""))
    for name, table in figures.items():
        figures[name] = {key: row for key, row in table.items() if row["Release"] == release}


def _groups(rows: list[Row]) -> list[tuple[str, list[Row]]]:
    def heading(row: Row) -> str:
        return f"{_HEADINGS[row['table']]}, against {row['peer']}"

    return [(text, [*group]) for text, group in groupby(rows, heading)]


def _alt_text(rows: list[Row]) -> str:
    groups = (
        f"{heading}: " + "; ".join(f"{row['name']}: {row['ratio']}" for row in group)
        for heading, group in _groups(rows)
    )
    return f"Bar chart of our throughput divided by the other program's. {'. '.join(groups)}."


def _label(markdown: str) -> str:
    return escape(markdown.replace("`", ""))


def _svg(rows: list[Row]) -> str:
    powers = [
        math.log2(float(row[key])) for row in rows for key in ("ratio", "low", "high") if row[key]
    ]
    first, last = math.floor(min([-1, *powers])), math.ceil(max([1, *powers]))

    def x_of(ratio: str | float) -> int:
        return round(_LEFT + (math.log2(float(ratio)) - first) / (last - first) * (_RIGHT - _LEFT))

    def text(x: int, y: int, words: str, anchor: str, weight: str = "normal") -> str:
        place = f'x="{x}" y="{y + 4}" text-anchor="{anchor}"'
        return f'<text {place} font-weight="{weight}">{_label(words)}</text>'

    def line(x1: int, y1: int, x2: int, y2: int, opacity: float = 1) -> str:
        return f'<line x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}" opacity="{opacity}"/>'

    ticks, one, y = [2.0**power for power in range(first, last + 1)], x_of(1), 0
    shapes = []
    for heading, group in _groups(rows):
        y += _LINE + 6
        shapes.append(text(12, y, heading, "start", "bold"))
        top, bottom = y + _LINE // 2, y + _LINE // 2 + _LINE * len(group)
        shapes += [line(x_of(t), top, x_of(t), bottom, 1 if t == 1 else 0.2) for t in ticks]
        for row in group:
            y, x = y + _LINE, x_of(row["ratio"])
            shapes += [
                text(24, y, row["name"], "start"),
                f'<rect class="{"slower" if x < one else "faster"}" x="{min(x, one)}" y="{y - 7}"'
                f' width="{abs(x - one)}" height="14"/>',
                text(_WIDTH - 12, y, row["ratio"], "end"),
            ]
            if row["low"]:
                shapes.append(line(x_of(row["low"]), y, x_of(row["high"]), y))
    shapes += [
        text(x_of(tick), y + _LINE, f"{tick:g}\N{MULTIPLICATION SIGN}", "middle") for tick in ticks
    ]
    shapes += [
        text(one - 12, y + 2 * _LINE, "← slower", "end"),
        text(one + 12, y + 2 * _LINE, "faster →", "start"),
        text(12, y + 2 * _LINE, "log scale; lines show the range", "start"),
    ]
    return _picture("Throughput ratios", _alt_text(rows), y + 3 * _LINE, shapes)


def _picture(title: str, description: str, height: int, shapes: list[str]) -> str:
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" width="{_WIDTH}" height="{height}"'
        f' viewBox="0 0 {_WIDTH} {height}">',
        f"<title>{title}</title><desc>{_label(description)}</desc>",
        f"<style>{_STYLE}</style>",
        '<rect class="paper" width="100%" height="100%" rx="6"/>',
    ]
    return "\n".join([*head, *shapes, "</svg>\n"])


def _overload_svg(table: dict[str, Row]) -> str:
    """Plot the answers of each workload against the offered load, as shares of the capacity."""

    def point(load: float, percent: float) -> tuple[int, int]:
        return round(64 + math.log(load / 0.5, 20) * 620), round(250 - percent * 1.9)

    def text(x: int, y: int, words: str, anchor: str = "start") -> str:
        return f'<text x="{x}" y="{y + 4}" text-anchor="{anchor}">{_label(words)}</text>'

    def path(points: list[tuple[int, int]], colour: str, style: str = 'stroke-width="2"') -> str:
        places = " ".join(f"{x},{y}" for x, y in points)
        return f'<polyline points="{places}" fill="none" stroke="{colour}" {style}/>'

    shapes = [text(12, 18, "Answers, as a share of the capacity")]
    shapes.append(
        text(374, 288, "Offered load, as a multiple of the capacity (log scale)", "middle")
    )
    for percent in range(0, 101, 25):
        ends = [point(0.5, percent), point(10, percent)]
        shapes += [
            path(ends, "currentColor", 'opacity="0.2"'),
            text(56, ends[0][1], f"{percent}%", "end"),
        ]
    shapes += [text(point(one, 0)[0], 266, f"{one}{_TIMES}", "middle") for one in (0.5, 1, 3, 10)]
    for number, ((name, row), colour) in enumerate(zip(table.items(), cycle(_COLOURS))):
        points = [point(float(key[:-1]), float(row[key][:-1])) for key in row if key[-1] == _TIMES]
        x, y = 64 + number % 2 * 310, 316 + number // 2 * _LINE
        shapes += [path(points, colour), path([(x, y), (x + 20, y)], colour)]
        shapes += [f'<circle cx="{cx}" cy="{cy}" r="3" fill="{colour}"/>' for cx, cy in points]
        shapes.append(text(x + 28, y, name))
    height = 316 + (len(table) + 1) // 2 * _LINE
    return _picture("Overload", "Answers against offered load.", height, shapes)


def _headline(rows: list[Row]) -> str:
    return "".join(
        f"- {name}: {int(row['rate']):,} writes/s, "
        f"{row['ratio']} times the rate of {row['peer']}.\n"
        for title, name in _HEADLINE.items()
        for row in rows
        if row["title"] == title
    )


def _rate(text: str) -> str:
    """Show a small rate that was recorded without decimals as the range that it stands for."""
    if not text:
        return ""
    if "." in text:
        return f"{text}/s"
    rate = int(text)
    return f"{rate:,}/s" if rate >= 10 else f"{max(0, rate - 0.5):g} to {rate + 0.5:g}/s"


def _cells(row: Row, *, has_one_peer: bool) -> Row:
    if not row["peer"]:
        return {"Ours": row["rate"], "Release": row["release"]}
    ratio = row["ratio"] + (f" ({row['low']} to {row['high']})" if row["low"] else "")
    if has_one_peer:
        comparison = {f"Ratio to {row['peer']}": ratio}
    else:
        comparison = {"Compared with": row["peer"], "Ratio": ratio}
    return {"Ours": _rate(row["rate"]), **comparison, "Release": row["release"]}


def _grid(heading: str, rows: list[tuple[str, Row]]) -> str:
    """Return a table that names its release once, or in each row if the rows have several."""
    if not rows:
        return _UNMEASURED

    columns = [*dict.fromkeys(key for _, row in rows for key in row if key != "Release")]
    releases = {row["Release"] for _, row in rows}
    caption = ""
    if len(releases) == 1:
        caption = f"\n*Release {releases.pop()}*\n"
    else:
        columns.append("Release")

    lines = [[heading, *columns]]
    lines += [[name, *(row.get(column, "") for column in columns)] for name, row in rows]
    head, *body = (f"| {' | '.join(line)} |\n" for line in lines)
    alignments = "".join("---|" if one == "Compared with" else "---:|" for one in columns)
    return "".join([head, f"|---|{alignments}\n", *body, caption])


def generated(rows: list[Row], figures: Figures) -> dict[Path, str]:
    """Return the text that the chart and each page should have."""
    measured = [row for row in rows if row["ratio"] or row["rate"]]
    charted = [row for row in measured if row["charted"]]

    def fill(marked: re.Match[str]) -> str:
        own = [row for row in measured if row["table"] == marked[1]]
        heading = "Workload" if any(row["peer"] for row in own) else "Figure"
        has_one_peer = len({row["peer"] for row in own}) == 1
        cells = [(row["name"], _cells(row, has_one_peer=has_one_peer)) for row in own]
        table = _grid(heading, cells)
        return f"<!-- ratios: {marked[1]} -->\n\n{table}\n<!-- end -->"

    def fill_grid(marked: re.Match[str]) -> str:
        table = _grid(marked[3], [*figures.get(marked[2], {}).items()])
        return f"{marked[1]}\n\n{table}\n<!-- end -->"

    headline = f"\n\n{_headline(measured)}\n"
    texts = {ROOT / "docs/ratios.svg": _svg(charted)}
    texts[ROOT / "docs/overload.svg"] = _overload_svg(figures.get("overload", {}))
    for page in (ROOT / name for name in _PAGES):
        text = re.sub(r"(?s)<!-- ratios: (\w+) -->.*?<!-- end -->", fill, page.read_text("utf-8"))
        text = re.sub(r"(?s)(?<=<!-- headline -->).*?(?=<!-- end -->)", headline, text)
        texts[page] = re.sub(
            r"(?s)(<!-- figures: (\w+), by (\w+) -->).*?<!-- end -->", fill_grid, text
        )
    return texts


def main() -> None:
    """Enter the outputs that the command line names, and write all files."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chart", description=__doc__)
    parser.add_argument("outputs", nargs="*", type=Path, metavar="OUTPUT")
    parser.add_argument("--release", help="the release that the outputs were measured for")
    parser.add_argument("--drop-others", action="store_true", help="the figures of other releases")
    options = parser.parse_args()
    if options.drop_others and not options.release:
        parser.error("--drop-others needs --release")
    if bool(options.outputs) != bool(options.release):
        parser.error("OUTPUT and --release need each other")
    rows, figures = read_rows(), read_figures()
    for output in options.outputs:
        for title in enter(rows, figures, output.read_text("utf-8"), options.release):
            print(f"{output}: the manual does not show {title!r}")
    if options.drop_others:
        drop_other_releases(rows, figures, options.release)
    if options.release and (old := of_other_releases(rows, figures, options.release)):
        print("these tables still have figures of another release:", ", ".join(old))
    texts = generated(rows, figures) | {FIGURES: json.dumps(figures, indent=1) + "\n"}
    with DATA.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    for path, text in texts.items():
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
