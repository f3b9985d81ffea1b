"""The lines that no check has reached, for the summary and the reports.

Each check reports the statements that have not run in its pytest process so far, nor in the
processes that this one has started. A statement has never run if every report has it, which also
holds with pytest-xdist.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

PROPERTY = "never_ran"
_MOST_SHOWN = 25


def never_ran(reports: Iterable[Sequence[Sequence[Any]]]) -> list[dict[str, Any]] | None:
    """Return the `file`, `line`, `last_line` and first `source` line of each unreached block.

    `reports` are results of `Probes.never_ran`. Without any, the result is None.
    """
    each = [{(*statement,) for statement in report} for report in reports]
    if not each:
        return None
    blocks: list[dict[str, Any]] = []
    for file, line, last, source in sorted(set.intersection(*each)):
        if blocks and blocks[-1]["file"] == file and line <= blocks[-1]["last_line"] + 1:
            blocks[-1]["last_line"] = max(blocks[-1]["last_line"], last)
        else:
            blocks.append({"file": file, "line": line, "last_line": last, "source": source})
    return blocks


def summary_lines(blocks: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines that show blocks in the terminal; later blocks get only their numbers."""
    rest: dict[str, list[str]] = {}
    for at, block in enumerate(blocks):
        file = block["file"].removeprefix(os.path.join(os.getcwd(), ""))
        lines = "-".join(map(str, dict.fromkeys([block["line"], block["last_line"]])))
        if at < _MOST_SHOWN:
            yield f"{file}:{lines}: {block['source']}"
        else:
            rest.setdefault(file, []).append(lines)
    yield from (f"{file}: also {', '.join(lines)}" for file, lines in rest.items())
