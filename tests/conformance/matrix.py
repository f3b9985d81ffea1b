"""Runs the whole `quick` kit over broken plugins; each command takes some minutes.

`python tests/conformance/matrix.py` draws which checks fail for each broken machine, in
`docs/conformance-matrix.svg`. Some mistakes violate several clauses. The broken machines are in
`plugins/broken.py`, the engines in `plugins/broken_engines.py`, and the log stores in
`plugins/stores.py`. In CI, a check may end at the expected finding, and a few broken machines are
left to a longer run.

`python tests/conformance/matrix.py --alone [PLUGIN ...]` tests that each plugin of `ALONE` fails
exactly one check, and that this check passes without the part that is listed. DET-1 and NODES may
fail too. Those plugins cover hostile commands, traces, size, time, neighbours and optional methods.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest import mock

import pytest

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "tests"))

from conformance.plugins import (  # noqa: E402 - found by the line above
    broken_engines,
    broken_tallies,
    engines,
    stores,
)
from conformance.plugins.broken import BANKS, BROKEN, broken_subject, careful_bank_subject  # noqa: E402

from dengine_sm.conformance._engine import long_views  # noqa: E402
from dengine_sm.conformance._harness.findings import CLAUSES, STORE_CLAUSES  # noqa: E402
from dengine_sm.conformance._harness.fork_server import ForkServer  # noqa: E402
from dengine_sm.conformance._log_store.subject import StoreSubject  # noqa: E402
from dengine_sm.conformance._log_store.suite import CHECKS as STORE_CHECKS  # noqa: E402
from dengine_sm.conformance._log_store.trial import StoreTrial  # noqa: E402
from dengine_sm.conformance._subject.subject import Subject  # noqa: E402
from dengine_sm.conformance._subject.trial import Trial  # noqa: E402
from dengine_sm.conformance._suite import CHECKS  # noqa: E402

CELL, LEFT, TOP = 17, 250, 62

ALONE = {
    "RestartsWithNoNan": ("APPLY-5", "_checks.hostile_commands.attack_each_field"),
    "RollsBackTheWholeChunk": ("APPLY-5", "_checks.hostile_commands.attack_within_chunks"),
    "StaysAbortedAfterAnOverdraft": ("APPLY-5", "_checks.hostile_commands.look_for_traces"),
    "AuditsCommandsAsJson": ("APPLY-5", "_checks.hostile_commands.attack_at_once"),
    "LosesAnAccountWhenItCompacts": ("APPLY-4", "_checks.size_checks.cut_a_long_log"),
    "SnapshotsTheFirstPageOnly": ("SNAP-2", "_checks.size_checks.renew_a_large_state"),
    "SnapshotsOnePageOfSavings": ("SNAP-2", "_checks.size_checks.other_growths"),
    "FlushesNoMoreAfterManyChunks": ("CRASH-2", "_checks.size_checks.kill_after_many_chunks"),
    "LoadsAllFilesForASnapshot": ("SNAP-4", None),
    "ResetsByPrefix": ("START-2", "_checks.isolation.machines"),
    "InOrderOfArrival": ("SNAP-3", "_checks.optional_methods.reproducible_snapshots"),
    "SortsTheKeys": ("READ-2", "_checks.optional_methods.several_keys"),
    "DestroysFilesByPrefix": ("START-2", "_checks.isolation.engines"),
    "RenewsViewsAfterFiveSeconds": ("READ-2", "_engine.operations.held_views"),
    "KeepsFewOldRows": ("APPLY-4", "_engine.operations.large_writes"),
    "CachesAFailedBulkWrite": ("CRASH-4", "_engine.faults.failing_writes"),
    "SharesAStaleState": ("SHARE-1", None),
    "SharesTornViews": ("SHARE-1", None),
    "DeletesTheLogAsTheLastReader": ("SHARE-1", None),
    "KeepsKeysIn32Bits": ("STORE-1", None),
    "StripsLineEnds": ("STORE-1", None),
    "IgnoresTheCaseOfNodes": ("STORE-9", None),
    "NeverWaits": ("STORE-10", None),
    "TrimsByPrefix": ("STORE-11", None),
    "RemembersAThousandKeys": ("SIZE", None),
}
"""Plugins with the only check that fails, and the function in it that finds the mistake."""


def subject_named(name: str) -> Subject:
    """Return a broken machine, or a key-value machine on a broken engine."""
    if name in BROKEN:
        return broken_subject(name)
    if name in BANKS:
        return careful_bank_subject(name)
    if hasattr(broken_engines, name):
        return engines.subject_of(getattr(broken_engines, name))
    return broken_tallies.subject_of(getattr(broken_tallies, name))


def machine_failures(name: str, clauses: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each clause whose check fails, with its first finding."""
    subject = subject_named(name)
    assert subject.load is not None
    with ExitStack() as stack:
        server = stack.enter_context(
            closing(ForkServer(subject.load, "dengine_sm.conformance._suite"))
        )

        def new_trial() -> Trial:
            root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            trial = Trial(subject, "quick", root, server=lambda _: server)
            trial.shrinking_steps = 0
            stack.callback(trial.close)
            return trial

        holder, holding = new_trial(), None
        if holder.has_engine:  # as the fixtures of a test class do
            effort = long_views._effort(holder)
            holding = holder.spawn(long_views._hold_elsewhere, holder.directory(), *effort)
        for clause in clauses:
            trial = new_trial()
            long_views._started[trial] = holding
            with suppress(pytest.skip.Exception, pytest.fail.Exception):
                CHECKS[clause](None, trial)
            if trial.findings:
                yield clause, next(iter(trial.findings))


def store_failures(name: str) -> Iterator[tuple[str, str]]:
    """Yield each clause whose check fails, with its finding."""
    for clause in STORE_CLAUSES:
        with tempfile.TemporaryDirectory() as root, suppress(pytest.skip.Exception):
            subject = StoreSubject(lambda log: stores.BROKEN[name][1](Path(root, log)))
            for finding in StoreTrial(subject, "quick", Path(root)).run(STORE_CHECKS[clause]):
                yield clause, finding.what


def blamed(name: str) -> list[str]:
    """Return the clauses whose checks fail."""
    found = [clause for clause, _ in machine_failures(name, CLAUSES)]
    print(f"{name}: {' '.join(found)}", flush=True)
    return found


def is_found_alone(name: str) -> bool:
    """Print the checks that fail; tell whether only the expected part finds the mistake."""
    clause, part = ALONE[name]
    found = [*(store_failures(name) if name in stores.BROKEN else machine_failures(name, CLAUSES))]
    found = [one for one in found if one[0] not in ("DET-1", "NODES")]  # most mistakes fail them
    if part:
        with mock.patch(f"dengine_sm.conformance.{part}"):
            without = machine_failures(name, [clause])
            found += [(f"{clause} without {part}", what) for _, what in without]
    is_alone = [one for one, _ in found] == [clause]
    print(f"{name}: {'ok' if is_alone else f'expected only {clause}'}", flush=True)
    for one, what in found:
        print(f"  {one}: {what}", flush=True)
    return is_alone


def square(x: int, y: int, colour: str) -> str:
    """Return the mark of a check that fails."""
    return f'<rect x="{x}" y="{y}" width="{CELL - 2}" height="{CELL - 2}" fill="{colour}"/>'


def picture(rows: dict[str, list[str]]) -> Iterator[str]:
    """Draw machines as rows and clauses as columns."""
    width, height = LEFT + CELL * len(CLAUSES) + 24, TOP + CELL * len(rows) + 34
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}"'
    yield 'font-family="sans-serif" font-size="11">'
    yield "<title>which checks fail for each broken machine</title>"
    yield f'<rect width="{width}" height="{height}" fill="white"/>'
    for number, clause in enumerate(CLAUSES):
        x = LEFT + CELL * number + 12
        yield f'<text transform="translate({x},{TOP - 6}) rotate(-60)">{clause}</text>'
    for row, (name, found) in enumerate(rows.items()):
        y = TOP + CELL * row
        if row % 2 == 0:
            yield f'<rect y="{y}" width="{width}" height="{CELL}" fill="#f3f4f6"/>'
        yield f'<text x="{LEFT - 8}" y="{y + 12}" text-anchor="end">{name}</text>'
        for number, clause in enumerate(CLAUSES):
            if clause in found:
                colour = "#b2182b" if clause == BROKEN[name].clause else "#f4a582"
                yield square(LEFT + CELL * number + 1, y + 1, colour)
    y = height - 12
    for x, colour, text in (
        (LEFT, "#b2182b", "the clause that it breaks"),
        (LEFT + 170, "#f4a582", "fails as a consequence"),
    ):
        yield square(x, y - 12, colour)
        yield f'<text x="{x + 18}" y="{y}">{text}</text>'
    yield "</svg>\n"


def main() -> None:
    """Draw the picture, or test the plugins of `ALONE`."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--alone", nargs="*", metavar="PLUGIN")
    if (names := parser.parse_args().alone) is not None:
        sys.exit(not all([*map(is_found_alone, names or ALONE)]))
    with ProcessPoolExecutor(2) as pool:
        rows = dict(zip(BROKEN, pool.map(blamed, BROKEN), strict=True))
    (ROOT / "docs" / "conformance-matrix.svg").write_text("\n".join(picture(rows)))


if __name__ == "__main__":
    main()
