"""Runs the whole `quick` kit over broken plugins; each command takes some minutes.

`python tests/conformance/matrix.py` draws which checks fail for each broken machine, in
`docs/conformance-matrix.svg`. Some mistakes violate several clauses. The broken machines are in
`plugins/broken.py`, the engines in `plugins/broken_engines.py`, and the log stores in
`plugins/stores.py`. In CI, a check may end at the expected finding, and a few broken machines are
left to a longer run.

`--stages KIND ...` prints the rows of the kit's table that a subject of those kinds gets, as in
`--stages four_methods` or `--stages key_value engine`. `engine` alone stands for an engine under
the built-in key-value machine. Each row begins with the name of its stage.

`--alone [PLUGIN ...]` tests that each plugin of `ALONE` fails exactly one check, and that this
check passes without the stage that is listed. The first pass, DET-1 and NODES may fail too.

`--alone PLUGIN --without STAGE ...` tests the same for any stages. The plugin is a broken one of
these tests, an installed backend, or MODULE:CLASS; `--command` and `--query` give it examples.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from functools import partial, reduce
from operator import or_
from pathlib import Path
from unittest import mock

import pytest

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "tests"))

from conformance.brief_runs import name_of  # noqa: E402 - found by the line above
from conformance.plugins import (  # noqa: E402
    broken_engines,
    broken_tallies,
    engines,
    stores,
)
from conformance.plugins.broken import BANKS, BROKEN, broken_subject, careful_bank_subject  # noqa: E402

from dengine_sm.conformance import _stages  # noqa: E402
from dengine_sm.conformance._engine import long_views  # noqa: E402
from dengine_sm.conformance._harness.findings import (  # noqa: E402
    CLAUSES,
    MACHINE_PROMISES,
    STORE_CLAUSES,
)
from dengine_sm.conformance._harness.fork_server import ForkServer  # noqa: E402
from dengine_sm.conformance._log_store.subject import StoreSubject  # noqa: E402
from dengine_sm.conformance._log_store.suite import CHECKS as STORE_CHECKS  # noqa: E402
from dengine_sm.conformance._log_store.trial import StoreTrial  # noqa: E402
from dengine_sm.conformance._machine_class import class_subject, machine_tests_of  # noqa: E402
from dengine_sm.conformance._search.first_pass import FirstPass  # noqa: E402
from dengine_sm.conformance._stages import NEEDS, STAGES, Kind, NotBound  # noqa: E402
from dengine_sm.conformance._subject.subject import EXAMPLES_VARIABLE, Subject  # noqa: E402
from dengine_sm.conformance._subject.trial import Trial  # noqa: E402
from dengine_sm.conformance._suite import CHECKS  # noqa: E402
from dengine_sm.conformance.test_backend import _backend_subject  # noqa: E402

CELL, LEFT, TOP = 17, 250, 62

ALONE = {
    "RestartsWithNoNan": "APPLY-5/attack_each_field",
    "RollsBackTheWholeChunk": "APPLY-5/attack_within_chunks",
    "StaysAbortedAfterAnOverdraft": "APPLY-5/look_for_traces",
    "AuditsCommandsAsJson": "APPLY-5/attack_at_once",
    "LosesAnAccountWhenItCompacts": "APPLY-4/cut_a_long_log",
    "SnapshotsTheFirstPageOnly": "SNAP-2/renew_a_large_state",
    "SnapshotsOnePageOfSavings": "SNAP-2/renew_other_collections SNAP-2/renew_beyond_limits",
    "FlushesNoMoreAfterManyChunks": "CRASH-2/kill_after_many_chunks",
    "LoadsAllFilesForASnapshot": "SNAP-4",
    "ResetsByPrefix": "START-2/machines",
    "InOrderOfArrival": "SNAP-3/compare_replicas",
    "SortsTheKeys": "READ-2/several_keys",
    "DestroysFilesByPrefix": "START-2/engines",
    "RenewsViewsAfterFiveSeconds": "READ-2/held_views",
    "KeepsFewOldRows": "APPLY-4/large_writes",
    "CachesAFailedBulkWrite": "CRASH-4/failing_writes",
    "SharesAStaleState": "SHARE-1",
    "SharesTornViews": "SHARE-1",
    "DeletesTheLogAsTheLastReader": "SHARE-1",
    "KeepsKeysIn32Bits": "STORE-1",
    "StripsLineEnds": "STORE-1",
    "IgnoresTheCaseOfNodes": "STORE-9",
    "NeverWaits": "STORE-10",
    "TrimsByPrefix": "STORE-11",
    "RemembersAThousandKeys": "SIZE",
}
"""Plugins with the only stages that find their mistake, or the only clause whose check does."""


STAGE_NAMED = {name_of(stage): stage for stage in STAGES if not isinstance(stage.run, NotBound)}


def switched_off(*names: str) -> AbstractContextManager[object]:
    """Return a context manager within which the table lacks some stages."""
    removed = [STAGE_NAMED[name] for name in names]
    others = [stage for stage in _stages.STAGES if stage not in removed]
    return mock.patch.object(_stages, "STAGES", others)


def table_for(kinds: Kind) -> Iterator[str]:
    """Yield a line for each row of the table that a subject of `kinds` may get."""
    if kinds == Kind.ENGINE:  # an engine is never tested without a machine
        kinds |= Kind.BUILT_IN

    skipped_clause = None
    for stage in STAGES:
        if not stage.kinds & kinds or stage.clause == skipped_clause:
            continue

        conditions = []
        if stage.clause in NEEDS:
            conditions.append(f"survives {NEEDS[stage.clause].name}")
        if stage.only_if is _stages._has_no_engine:
            if Kind.ENGINE in kinds:
                continue
        elif stage.only_if:
            conditions.append(stage.only_if.__name__.lstrip("_"))

        is_skip = isinstance(stage.run, NotBound)
        row = f"{stage.clause} is skipped: {stage.run.reason}" if is_skip else name_of(stage)
        yield f"{row:44}  if it {' and '.join(conditions)}" if conditions else row
        if is_skip and not conditions:
            skipped_clause = stage.clause


def subject_named(name: str) -> Subject:
    """Return a broken machine, a machine on a broken engine, MODULE:CLASS or a backend."""
    if name in BROKEN:
        return broken_subject(name)
    if name in BANKS:
        return careful_bank_subject(name)
    if hasattr(broken_engines, name):
        return engines.subject_of(getattr(broken_engines, name))
    if hasattr(broken_tallies, name):
        return broken_tallies.subject_of(getattr(broken_tallies, name))
    return class_subject(name, {}) if ":" in name else _backend_subject(name, {})


def first_pass(trial: Trial) -> None:
    """Run the rows FIRST and SEARCH of the table, and keep their finding."""
    with closing(trial):
        search = FirstPass(trial)
        found = search.run() or search.discarded
        trial.findings = {found.what: found} if found else {}


def checks_of(name: str) -> Mapping[str, Callable[[Trial], object]]:
    """Return the checks that a plugin gets, by the first column of the table."""
    checks = {"FIRST": first_pass} | {clause: partial(CHECKS[clause], None) for clause in CLAUSES}
    if ":" in name and (tests := machine_tests_of(name)):
        methods = (getattr(tests(), member) for member in dir(tests) if member.startswith("test"))
        by_promise = {method.clause: method for method in methods if hasattr(method, "clause")}
        checks |= {clause: by_promise[promise] for clause, promise in MACHINE_PROMISES.items()}
    return checks


def machine_failures(name: str, clauses: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each clause whose check fails, with its first finding."""
    subject = subject_named(name)
    checks = checks_of(name)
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
                checks[clause](trial)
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


def is_found_alone(name: str, finders: Sequence[str]) -> bool:
    """Print the checks that fail; tell whether only `finders`, stages or a clause, fail."""
    clauses = {finder.partition("/")[0].replace("SEARCH", "FIRST") for finder in finders}
    is_store = name in stores.BROKEN
    failures = store_failures(name) if is_store else machine_failures(name, checks_of(name))
    tolerated = {"FIRST", "DET-1", "NODES"} - clauses  # most mistakes fail them
    found = [one for one in failures if one[0] not in tolerated]
    if stages := STAGE_NAMED.keys() & finders:
        with switched_off(*stages):
            without = machine_failures(name, sorted(clauses))
            found += [(f"{clause} without those stages", what) for clause, what in without]

    is_alone = {one for one, _ in found} == clauses
    verdict = "ok" if is_alone else f"expected only {' and '.join(finders)}"
    print(f"{name}: {verdict}", flush=True)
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
    """Draw the picture, print the table of stages, or test what a stage finds alone."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--stages", nargs="+", type=str.upper, choices=Kind.__members__)
    parser.add_argument("--alone", nargs="*", metavar="PLUGIN")
    parser.add_argument("--without", nargs="+", metavar="STAGE")
    parser.add_argument("--command", action="append", default=[])
    parser.add_argument("--query", action="append", default=[])
    arguments = parser.parse_args()

    if arguments.stages:
        print(*table_for(reduce(or_, (Kind[kind] for kind in arguments.stages))), sep="\n")
        return

    if arguments.without is not None:
        if unknown := [name for name in arguments.without if name not in STAGE_NAMED]:
            parser.error(f"no stage is named {', '.join(unknown)}; --stages lists them")
        if not arguments.alone or stores.BROKEN.keys() & arguments.alone:
            parser.error("--without needs --alone with a state machine or an engine")
    elif unknown := [name for name in arguments.alone or () if name not in ALONE]:
        parser.error(f"ALONE lacks {', '.join(unknown)}; name a stage with --without")

    if arguments.alone is not None:
        os.environ[EXAMPLES_VARIABLE] = json.dumps([arguments.command, arguments.query])
        names = arguments.alone or ALONE
        verdicts = [
            is_found_alone(name, arguments.without or ALONE[name].split()) for name in names
        ]
        sys.exit(not all(verdicts))

    with ProcessPoolExecutor(2) as pool:
        rows = dict(zip(BROKEN, pool.map(blamed, BROKEN), strict=True))
    (ROOT / "docs" / "conformance-matrix.svg").write_text("\n".join(picture(rows)))


if __name__ == "__main__":
    main()
