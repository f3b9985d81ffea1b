"""READ: what reads show from any thread, and after files were damaged."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, compress, product

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._base.signatures import offered
from dengine_sm.conformance._checks import optional_methods, queries
from dengine_sm.conformance._harness.skips import not_bound, not_tested
from dengine_sm.conformance._subject.key_value_workload import KEYS
from dengine_sm.conformance._subject.large_states import large_sample
from dengine_sm.conformance._subject.observers import expect_whole_chunks, log_to_observe, observe
from dengine_sm.conformance._subject.shapes import read
from dengine_sm.conformance._subject.subject import query_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ScanResult, SupportsQueries, SupportsScan
from dengine_sm.kv import Put, encode_command

_SCAN = "scan_prefix(b'')"
_Range = tuple[bytes, bytes | None, int | None, int | None]
"""The arguments `prefix`, `start_after`, `limit` and `max_bytes` of a scan."""
_LIMITS = (None, 0, 2), (None, 1, 9)


def has_scan(trial: Trial) -> bool:
    """Tell whether the machine has `scan_prefix`."""
    return offered(trial.unstarted, SupportsScan) is not None


def has_get_many(trial: Trial) -> bool:
    """Tell whether the machine has a `get_many` of its own."""
    machine = trial.unstarted
    return Capabilities.of(machine, "").get_many == getattr(machine, "get_many", 0)


def read_from_threads(trial: Trial) -> None:
    """Expect reads in other threads to show the state at the end of a chunk."""
    with trial.case(log_to_observe(trial)) as case:
        expect_whole_chunks(case)


def scan_from_threads(trial: Trial) -> None:
    """Expect a scan in another thread to show the state at its own `last_applied`."""
    if trial.unstarted is not None and not has_scan(trial):
        if has_get_many(trial):
            return
        not_bound("the machine has neither scan_prefix nor get_many")

    with trial.case(log_to_observe(trial)) as case:
        for observation in observe(case, {_SCAN: lambda machine: machine.scan_prefix(b"")}):
            case.expect("error of a scan in another thread", "", observation.error)
            if not observation.error:
                scanned: ScanResult = observation.value
                what = "a scan in another thread"
                case.expect_state_at(what, scanned.last_applied, {_SCAN: scanned.entries})


def scan_random_ranges(trial: Trial) -> None:
    """Scan a sample of ranges in the states of random histories."""
    options = product(KEYS, (None, *KEYS), *_LIMITS)
    ranges = trial.rng.sample(list(options), trial.if_fast(80))
    trial.explore(partial(_expect_pages, ranges))


def scan_around_its_keys(trial: Trial) -> None:
    """Scan twenty items with every combination of limits and of the machine's own keys."""
    with trial.case(large_sample(trial, 20)) as case:
        driver = case.open(is_noted=False, applied=case.chunks)
        keys = [key for key, _ in driver.state()[_SCAN]]
        bounds = {part for key in keys[:: len(keys) // 2 + 1] for part in (key, key[:-1])}
        ranges = [*product([b"", *sorted(bounds)], [None, *sorted(bounds)], *_LIMITS)]
        _expect_pages(ranges, case)


def _expect_pages(ranges: Sequence[_Range], case: Case) -> None:
    driver = case.open(applied=case.chunks)
    scan = partial(read, driver.machine, "scan_prefix")
    everything = scan(b"").entries
    for prefix, start_after, limit, max_bytes in ranges:
        is_later = [start_after is None or key > start_after for key, _ in everything]
        rows = [row for row in compress(everything, is_later) if row[0].startswith(prefix)]
        rows = rows[:limit]
        sizes = accumulate(len(key) + len(value) for key, value in rows[:-1])
        fitting = 1 + sum(max_bytes is None or size < max_bytes for size in sizes)
        named = {"limit": limit, "start_after": start_after, "max_bytes": max_bytes}
        page = scan(prefix, **named)
        case.history.append(f"scan_prefix({prefix!r}, **{named})")
        expected = tuple(rows[:fitting]), fitting < len(rows)
        what = "entries and is_cut, compared with scan_prefix(b'')"
        case.expect(what, expected, (page.entries, page.is_cut))
        case.history.pop()


def put_odd_rows(trial: Trial) -> None:
    """Put odd, empty, longest and too long keys and values into a key-value machine."""
    most_key = trial.limits.max_key_bytes
    most_value = trial.limits.max_value_bytes
    rows = {bytes([number]) * 3: bytes([number]) for number in range(256)}
    rows |= dict.fromkeys(KEYS, b"")
    # The bytes are random, because an engine's limit may apply after compression.
    rows |= {trial.rng.randbytes(size): b"long key" for size in (most_key, most_key + 1)}
    noise = trial.rng.randbytes(min(most_value, trial.effort(5, 64, 1024) << 20))
    # Few keys precede the longest value. An engine may store it in one block with the rows before
    # it, and then unpacks it again for each of those rows.
    rows[b"\0\0"] = noise.ljust(most_value, b"\0")
    rows[b"v1"] = bytes(most_value + 1)

    with trial.case([[(encode_command(Put(*row)), 0) for row in rows.items()]]) as case:
        driver = case.open()

        def expect_rows(what: str) -> None:
            for key, value in rows.items():
                is_kept = len(key) <= most_key and len(value) <= most_value
                sizes = f"a key of {len(key)} bytes, a value of {len(value)} bytes"
                case.history = [f"Put({sizes})"]
                case.expect(what, value if is_kept else None, driver.machine.get(key))

        case.apply(driver, *case.chunks)
        expect_rows("get()")
        if trial.subject.is_durable:
            driver.restart()  # until now, the machine may have answered from memory
            expect_rows("get() after stop() and start()")


def get_odd_keys(trial: Trial) -> None:
    """Expect `get` to return bytes or None, also for hostile keys."""
    optional_methods.expect_bytes(trial, "get")
    queries.attack(trial, "key")


def ask_queries(trial: Trial) -> None:
    """Expect queries to return bytes, and to change nothing."""
    if not trial.workload.queries:
        if offered(trial.unstarted, SupportsQueries) is None:
            not_bound("the machine has no handle_query")
        not_tested("the workload has no queries", "give Workload.queries")
    optional_methods.expect_bytes(trial, "handle_query")
    trial.explore(queries.change_nothing)


def query_from_threads(trial: Trial) -> None:
    """Expect queries in other threads to show the state at the end of a chunk."""
    with trial.case(log_to_observe(trial)) as case:
        expect_whole_chunks(case, query_reads(trial.workload.queries))
