"""Checks of a storage engine without faults: sizes, unusual keys, ranges, views and threads.

A *run* is a function that takes a trial and an open, empty engine, and raises if it finds a fault.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import chain, pairwise
from random import Random
from typing import Any

import attrs

from dengine_sm._base.reporting.source_lines import defined_at, raised_at
from dengine_sm.conformance._engine.excerpts import Upkeep, calls_about, method_of, noting_upkeep
from dengine_sm.conformance._engine.long_views import held_views
from dengine_sm.conformance._engine.writes import (
    FEW_KEYS,
    longest_value,
    random_changes,
    small_writes,
    writes_of_every_size,
)
from dengine_sm.conformance._faults.file_changes import files_in
from dengine_sm.conformance._harness.findings import Finding, require
from dengine_sm.conformance._subject.observers import (
    NEEDS_THREADS,
    Meanwhile,
    has_other_threads,
    in_threads,
    read_beside,
    without_threads,
)
from dengine_sm.conformance._subject.shapes import OF_ENGINES
from dengine_sm.conformance._subject.size_limits import size_limits
from dengine_sm.conformance._subject.source import lines_at
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.kv._state import ROW_OVERHEAD_BYTES, USER
from dengine_sm.storage._model import MOST_KEYS, Changes, MismatchError, ModelledEngine, expect_rows
from dengine_sm.storage._scenarios import Scenario, scenarios, short_history
from dengine_sm.storage.engine import Engine, SharedReader, View

_ALIKE = (
    *(b"a", b"A", b"a ", b"a  ", b" a", b"a\0", b"a\0\0", b"a\0b", b"a\0c", b"a\n", b"a\xff"),
    *(b"a%", b"a_", b"a*", b"a\\", b"a'", b'a"', b"a/b", b"a//b", b"a.b", b"a:b", b".", b".."),
    *(b"1", b"01", b"1.0", b"1e0", b"10", b"9", b"-1", b"null", b"None", b"\xff" * 9),
    *(text.encode() for text in ("\xe9", "e\u0301", "e", "\xdf", "ss", "\uffff", "\U00010000")),
    *(b"\x80", b"\x7f", b"\xc3", b"\xfe", b"\xff", b"\xff\0", b"\0", b"\0S", b"\1", b"\1\0"),
    # the last two have equal CRC-32s
    *(b"meta", b"version", b"__meta__", b"plumless", b"buckeroo"),
)
"""Keys that a collation, an encoding, a pattern or a hash would confuse."""
_MARKERS = (
    *(b"", b"\0", b"\0" * 4, b"\1", b"\xff", b" ", b"v ", b"v\0", b"\0v", b"\r\n", b"007", b"1.0"),
    *(b"null", b"None", b"\\N", b"deleted", b"tombstone", b"__deleted__", b"__tombstone__"),
    *(b"\x1f\x8b\x08", b"\x78\x9c", b"\x28\xb5\x2f\xfd", b"\x80\x04", b"\\x00"),
)
"""Values that an engine could mistake for a missing value, a number, a tombstone or compressed
data.
"""
_ENGINE_CALLS = {"apply_chunk(": "write(", "start(": "open(", "stop(": "close("}
"""Maps a call of the key-value machine to the call of the engine that it makes."""
_READERS = 32
"""The number of threads that hold a view at once. It is the most threads that the default executor
of a node's event loop has.
"""


def run_scenarios(trial: Trial) -> str | None:
    """Run the short engine tests of `storage._scenarios`; return the first broken clause.

    Return None if they pass, or if the machine has no engine.
    """
    if trial.has_engine:
        for clause, scenario in scenarios(trial.subject.is_durable):
            if findings := _attempt(trial, scenario, short_history):
                trial.keep(findings)
                return clause
    return None


def run_on_engine(trial: Trial, *runs: Callable[[Trial, ModelledEngine], None]) -> None:
    """Call each run with an open, empty engine, until one raises, which is noted as a finding.

    If a run has failed after reading in other threads, it is repeated in a single thread. If it
    fails again, that simpler finding is reported. Otherwise the first finding is reported, with a
    remark that it needs two threads.
    """
    for run in runs:
        random_state = trial.rng.getstate()
        if findings := _attempt(trial, partial(run, trial))[:1]:
            if any(isinstance(line, Meanwhile) for line in findings[0].history):
                history = (*findings[0].history, NEEDS_THREADS)
                race = attrs.evolve(findings[0], history=history, clause="READ-1")
                trial.rng.setstate(random_state)
                with without_threads():
                    findings = _attempt(trial, partial(run, trial)) or [race]
            trial.keep(findings)
            return


def in_engine_terms(trial: Trial, finding: Finding) -> Finding:
    """Restate a finding of the key-value machine for the author of the engine below it.

    The engine is tested directly first. If that fails too, the direct test's finding is returned,
    since it names the wrong row. Otherwise a finding of a CRASH clause gets a history that names
    the engine's methods in place of the machine's. Any other finding is returned unchanged.
    """
    runs = many_writes, edges, old_views, large_writes, large_values, ranges, held_views
    run_on_engine(trial, *runs)
    if trial.findings:
        return attrs.evolve(trial.findings.popitem()[1], clause=finding.clause)

    text = re.sub(r"the log: .*\n(  .*\n)*", "", "\n".join(finding.history))
    calls = re.sub(r"\w+\(", lambda match: _ENGINE_CALLS.get(match[0], match[0]), text).splitlines()
    return attrs.evolve(finding, history=calls) if "CRASH" in finding.clause else finding


def _attempt(
    trial: Trial,
    run: Scenario,
    shorten: Callable[[list[str]], list[str]] = list,
    suspects: Sequence[bytes] | None = None,
) -> list[Finding]:
    """Run a scenario on a new engine, and return its finding in a list, if there is one.

    A scenario that fails is run a second time, more slowly, if the engine has files or a wrong row
    was read after a restart. The second run shows which calls have replaced a file, and whether a
    restart has changed the answer. Its finding is preferred if it shows either of these.

    `suspects` is None in the first run. In the second run, it has the key of the wrong row, if any,
    which is then read before and after each restart. `shorten` drops calls from the history.
    """
    random_state = trial.rng.getstate()
    key = None
    directory = trial.directory()
    with Case(trial) as case:
        engine = case.open_engine(directory)
        if suspects is not None:
            engine.suspects = suspects
            engine.note = noting_upkeep(engine.note, directory)
        try:
            run(engine)
            engine.close()
        except Exception as exc:
            owner = engine.called[0]
            if isinstance(exc, MismatchError):
                key = exc.key
                owner = exc.owner
            case.history = calls_about(key, engine.opening_of(owner), shorten(case.history))
            if isinstance(exc, MismatchError):
                if exc.is_from_restart:
                    return [_of_restart(exc, engine, case.history)]
                raise
            place = raised_at(exc) or defined_at(*engine.called)
            call = case.history[-1].partition("(")[0]
            observed = f"{type(exc).__name__}: {exc}{place}"
            # If no line of the plugin has raised, the kit could not use the result of a read.
            is_unusable = isinstance(exc, TypeError | ValueError) and not raised_at(exc)
            if is_unusable and (advice := OF_ENGINES.get(engine.called[1])):
                case.add(f"what {call}() returns", advice, observed)
            else:
                case.add(f"{call} fails", "no exception", observed)

    if suspects is not None:
        return [_of_upkeep(finding, engine) for finding in case.findings if _upkeep_calls(finding)]

    suspects = [key] if key is not None and engine.restarts else []
    if not (case.findings and (suspects or files_in(directory))):
        return case.findings

    trial.rng.setstate(random_state)
    return _attempt(trial, run, shorten, suspects) or case.findings


def _upkeep_calls(finding: Finding) -> list[str]:
    return [call for call, line in pairwise(finding.history) if isinstance(line, Upkeep)]


def _of_upkeep(finding: Finding, engine: ModelledEngine) -> Finding:
    """Point a finding at the source lines of the engine's methods that compacted or began a file.

    The line that the finding's `observed` text names is quoted too.
    """
    places = [defined_at(engine.engine, method_of(call)) for call in _upkeep_calls(finding)]
    return attrs.evolve(finding, source=lines_at([finding.observed, *places]))


def _of_restart(error: MismatchError, engine: ModelledEngine, history: Sequence[str]) -> Finding:
    """Return the finding for a read that is wrong only after a restart.

    The restart may have lost the row, or the read may be wrong for rows that are only in files.
    """
    read, expected, observed = error.args
    places = [defined_at(engine.engine, name) for name in ("write", "close", "open")]
    return Finding(
        f"{read}, which was right before close() and open()",
        expected,
        observed.removesuffix(defined_at(*engine.called)),
        tuple(history),
        source=lines_at([*places, defined_at(*engine.called)]),
        clause="CRASH-2",
    )


@contextmanager
def _beside(engine: ModelledEngine, calls: str, *reads: Callable[[], object]) -> Iterator[Any]:
    """Repeat each read in a thread of its own while the `with` block writes to the engine.

    Unlike a paused call, such a read also overlaps the engine's native code. The futures of the
    threads are yielded, and `calls` describes the reads in the history.

    Within `without_threads`, the reads instead run before and after the block, and a view stays
    open during the block.
    """

    def repeat(read: Callable[[], object], has_ended: threading.Event) -> None:
        while not has_ended.wait(0.0005):
            read_beside("a call", read)

    if has_other_threads():
        engine.note(Meanwhile(f"{calls}, again and again during the next writes"))
        loops = [partial(repeat, read) for read in reads]
        with in_threads(*loops, switch_interval_s=1e-4 if len(loops) > 1 else None) as running:
            yield running
        return

    with engine.view() as view:
        for read in reads:
            read()
        yield ()
        view.scan()

    for read in reads:
        read()


def numbered(rng: Random, count: int, value_bytes: int = 8) -> dict[bytes, bytes]:
    """Return `count` rows with numbered keys and random values, not sorted by key."""
    return {b"row %d" % number: rng.randbytes(value_bytes) for number in range(count)}


def _compare_twice(trial: Trial, engine: ModelledEngine, keys: Sequence[bytes]) -> None:
    """Compare an engine's rows with the expected rows; if it is durable, reopen and repeat."""
    engine.compare(keys)
    if trial.subject.is_durable:
        engine.reopen()
        engine.compare(keys)


def many_writes(trial: Trial, engine: ModelledEngine) -> None:
    """Put, overwrite and delete rows of every size many times, between flushes and restarts."""
    rng = trial.rng
    keys = FEW_KEYS
    for number, changes in enumerate(chain(small_writes(trial), writes_of_every_size(trial)), 1):
        key = next(iter(changes))
        engine.get([key])  # a cache must forget this answer
        engine.write(changes)
        engine.get([key])
        if number % 100 == 0 or len(changes) > len(keys):
            engine.compare(keys)
        if number % 500 == 0:
            engine.flush()

    for _ in range(trial.effort(3, 12, 100)):
        _compare_twice(trial, engine, keys)
        engine.write(random_changes(rng, keys, 10))

    engine.write({})  # installing a snapshot may make an empty write
    engine.write(dict.fromkeys([*keys, *engine.rows]))
    _compare_twice(trial, engine, keys[:5])


def large_writes(trial: Trial, engine: ModelledEngine) -> None:
    """Write more rows at once than an SQL statement has parameters; then delete most at once."""
    rng = trial.rng
    rows = numbered(rng, trial.if_fast(trial.effort(34_000, 110_000, 1_100_000)))
    for limit in size_limits(trial.probes.code) if trial.is_only_an_engine else ():
        if limit.items >= len(rows):
            trial.partly_tested(str(limit), "lower it in a subclass")

    keys = list(rows)
    sampled_keys = [keys[0], keys[-1], *rng.sample(keys, 20)]
    _write_watched(engine, rows)
    if trial.profile == "quick" and trial.subject.is_durable:  # one scan of all rows is enough
        engine.get(sampled_keys)
        engine.reopen()
        engine.compare(sampled_keys)
    else:
        _compare_twice(trial, engine, sampled_keys)

    kept_keys = keys[::50]
    old_view = engine.view()
    _write_watched(engine, dict.fromkeys(keys) | {key: rng.randbytes(8) for key in kept_keys})
    old_view.get(sampled_keys)  # an engine may keep too few old versions
    old_view.close()

    asked_keys = [*kept_keys[:500], *kept_keys[:12], *rng.sample(keys, MOST_KEYS)][:MOST_KEYS]
    rng.shuffle(asked_keys)
    engine.get_many(asked_keys)
    _compare_twice(trial, engine, sampled_keys)


def large_values(trial: Trial, engine: ModelledEngine) -> None:
    """Write megabytes at once beside an open view; then shrink and delete the values."""
    engine.write({b"small": b"1"})
    old_view = engine.view()
    most = longest_value(trial)
    noise = trial.rng.randbytes(most)
    keys = [b"large %03d" % number for number in range(trial.effort(12, 80, 600))]
    _write_watched(engine, {key: key + noise[number:] for number, key in enumerate(keys)})
    old_view.scan()
    engine.compare(keys[:2])
    engine.write(
        {key: noise[: most >> number] if number < 5 else None for number, key in enumerate(keys)}
    )
    _compare_twice(trial, engine, keys[:7])


def _write_watched(engine: ModelledEngine, rows: Changes) -> None:
    """Write rows, while another thread checks that the first and the last row change together."""
    ends = [next(iter(rows)), list(rows)[-1]]
    whole = [[*map(source.get, ends)] for source in (engine.rows, rows)]

    def watch() -> None:
        with closing(engine.engine.view()) as view:
            is_whole = [*map(view.get, ends)] in whole
        if not is_whole:
            observed = f"a part{defined_at(engine.engine, 'write')}"
            raise MismatchError("a view during a large write", "all or none", observed)

    with _beside(engine, "Engine.view() and View.get()", watch):
        engine.write(rows)


def edges(trial: Trial, engine: ModelledEngine) -> None:
    """Store keys that are easily confused, and incompressible keys and values of every size."""
    rng = trial.rng
    longest = _longest_key(trial, engine.engine)
    sizes = [2**power + more for power in range(5, 17) for more in (-1, 0, 1)]
    stem = b"k" + rng.randbytes(longest - 1)
    keys = [*_ALIKE, *(stem[:size] for size in sizes), stem, b"\xff" * longest]
    keys += [stem[:-1] + bytes([stem[-1] ^ 1]), stem[:-1]]
    keys += [stem[: longest // 2] + bytes([stem[longest // 2] ^ 1]) + stem[longest // 2 + 1 :]]
    keys = [key for key in dict.fromkeys(keys) if len(key) <= longest]
    values = [*_MARKERS, *map(rng.randbytes, sizes)]

    engine.write({bytes([number, 255 - number]): bytes([number]) for number in range(256)})
    engine.write({key: values[number % len(values)] for number, key in enumerate(keys)})
    _compare_twice(trial, engine, keys)

    rng.shuffle(values)
    changes = {
        key: values[number % len(values)] if number % 2 else None for number, key in enumerate(keys)
    }
    engine.write(changes | {b"never written": None})
    _compare_twice(trial, engine, keys)

    with engine.view() as view:
        for key in rng.sample(keys, trial.if_fast(len(keys))):
            view.scan(key, key + b"\0")
            view.scan(key + b"\0", key + b"\xff")


def _longest_key(trial: Trial, engine: Engine) -> int:
    """Return the size of the longest key that a machine writes."""
    if not trial.is_key_value:
        return engine.max_key_bytes or 1 << 16
    needed = trial.limits.max_key_bytes + ROW_OVERHEAD_BYTES + len(USER)
    return min(engine.max_key_bytes or needed, needed)


def ranges(trial: Trial, engine: ModelledEngine) -> None:
    """Scan an engine's ranges of every kind, also across deleted rows.

    One scan is interleaved with other reads of its view.
    """
    rng = trial.rng
    # Engines scan in pages. With these suffixes, wherever a page ends, the next key extends the
    # page's last key or sorts just after it, so an engine that resumes wrongly misses a row.
    tails = (b"", b"\0", b"\0\0", b"\1", b"\xff", b"\xff\0", b"\xff\xff")
    keys = [b"p%03d" % number + tail for number in range(600) for tail in tails]
    engine.write({key: rng.randbytes(4) for key in [*keys, *_ALIKE]})
    engine.write(dict.fromkeys(keys[2500:3700]))
    with engine.view() as view:
        for start in keys[: len(tails)]:
            view.scan(start, None)

        for _ in range(trial.if_fast(trial.effort(60, 400, 4000))):
            first = rng.randrange(len(keys) - 300)
            view.scan(keys[first], keys[first + rng.choice([0, 1, 2, 10, 64, 100, 256])])
            view.scan(*sorted(rng.sample(_ALIKE[:23], 2)))

        for start, stop in [(b"b", b"a"), (b"", b""), (b"", b"\1"), (b"\xff" * 10, None)]:
            view.scan(start, stop)

        view.scan(keys[2500], keys[3800])
        compare_next = view.begin_scan()
        for _ in range(0, len(engine.rows) + 700, 700):
            engine.note("View.scan(continued after other reads of its view)")
            compare_next(700)
            view.get([rng.choice(keys)])
            view.scan(b"a", b"b")


def old_views(trial: Trial, engine: ModelledEngine) -> None:
    """Check that views of several ages keep their rows while later writes change the engine's rows.

    One view is in the middle of a scan meanwhile.
    """
    rng = trial.rng
    views = []
    empty_view = engine.view()
    engine.write(numbered(rng, 2500))
    keys = [*engine.rows, *(b"new %d" % number for number in range(500))]
    engine.write({FEW_KEYS[0]: rng.randbytes(longest_value(trial))})
    scanned_view = engine.view()
    compare_next = scanned_view.begin_scan()
    compare_next(10)
    for _ in range(3):
        engine.write(random_changes(rng, keys, 1500))
        twin = engine.view()
        views.append(engine.view())  # this view is not read before the next write
        twin.close()
        for _ in range(trial.if_fast(trial.effort(50, 100, 5000))):
            engine.write(random_changes(rng, keys[:20], 2))

    for rows in writes_of_every_size(trial):
        engine.write(rows)

    engine.flush()
    engine.compare(keys[:20])
    engine.note("View.scan(continued after later writes)")
    compare_next(None)
    for view in [views[1], empty_view, scanned_view, views[2], views[0]]:
        view.get([*keys[:5], *FEW_KEYS[:2], *rng.sample(keys, 20)])
        view.scan()
        view.close()
        engine.write(random_changes(rng, keys, 50))

    # A node's scan with a limit leaves its iterator unfinished. The node's thread may still hold
    # that iterator, and with it the closed view, during the next write.
    with engine.view() as view:
        compare_next = view.begin_scan()
        compare_next(1)
        engine.note("View.scan(left unfinished; its iterator outlives the view)")

    engine.write(random_changes(rng, keys[:20], 20))
    engine.compare(keys[:20])
    del compare_next  # a native iterator must not outlive its database
    _compare_twice(trial, engine, keys[:20])


def other_threads(trial: Trial, engine: ModelledEngine) -> None:
    """Make every call from another thread, and hold a view in many threads at once."""
    rows = numbered(trial.rng, 20)
    keys = list(rows)
    barrier = threading.Barrier(_READERS)

    def hold_a_view(_: int) -> None:
        with closing(engine.engine.view()) as view:
            with suppress(threading.BrokenBarrierError):
                barrier.wait(1)  # a pool of connections may make the others wait
            expect_rows("a row of View.scan()", sorted(rows.items()), view.scan(b"", None), view)

    engine.note("two threads take turns at the following calls:")
    with ThreadPoolExecutor(1) as other:
        other.submit(engine.write, rows).result()
        other.submit(engine.compare, keys).result()
        other.submit(engine.flush).result()
        view = engine.view()
        engine.write({keys[0]: b"later"})
        other.submit(engine.get, keys[:1]).result()
        other.submit(view.scan).result()  # as for a snapshot
        other.submit(view.close).result()
        engine.write(rows)
        engine.note(f"Engine.view(in {_READERS} threads at once)")
        with ThreadPoolExecutor(_READERS) as readers:
            list(readers.map(hold_a_view, range(_READERS)))

        other.submit(engine.close).result()


def generation(number: int, count: int) -> Changes:
    """Return the changes of the write `number`, which sets `count` rows to that number.

    An eighth of the rows is deleted instead, and odd and even numbers delete different rows.
    """
    value = b"%08d" % number
    return {b"row %05d" % row: None if row % 8 == number % 2 else value for row in range(count)}


def generation_of(view: View, count: int, what: str) -> int:
    """Return the number of the test write whose rows a view shows; 0 if the view is empty.

    Each test write, made by `generation(number, count)`, sets the rows to its own number. The check
    fails if the view shows only a part of a write.
    """
    rows = [*view.scan(b"", None)]
    number = int(rows[0][1]) if rows else 0
    whole = generation(number, count).items() if number else ()
    expect_rows(f"a row of {what}", [row for row in whole if row[1] is not None], rows, view)
    return number


def latest_generation(source: Engine | SharedReader, count: int, least: int, what: str) -> int:
    """Open a view, and return the number of the last test write that is visible in it.

    Each test write, made by `generation(number, count)`, sets the rows to its own number. The check
    fails if the number is below `least`, or if only a part of a write is visible.
    """
    with closing(source.view()) as view:
        number = generation_of(view, count, what)
    require(what, number >= least, f"write {least} or a later one", f"write {number}")
    return number


def concurrent_writes(trial: Trial, engine: ModelledEngine) -> None:
    """Read and flush in threads while large writes change every row."""
    count = 2500
    raw_engine = engine.engine
    ends = (b"row %05d" % 2, b"row %05d" % (count - 1))
    scan = partial(latest_generation, raw_engine, count, 0, "a scan during a write")

    def get() -> None:
        # `engine.rows` changes only after a write has returned, so no read may show an older value.
        latest = engine.rows[ends[0]]
        for key in ends * 2:
            if (value := raw_engine.get(key)) is None or value < latest:
                observed = repr(value) + defined_at(raw_engine, "get")
                raise MismatchError("Engine.get() during a write", f"{latest!r} or later", observed)
            latest = value

    engine.write(generation(1, count))
    with _beside(
        engine, "get(), flush() and View.scan()", scan, get, get, raw_engine.flush
    ) as reads:
        for number in range(2, trial.effort(8, 40, 400)):
            if any(read.done() for read in reads):
                break  # a reader has failed
            engine.write(generation(number, count))

    _compare_twice(trial, engine, ends)
