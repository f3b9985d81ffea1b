"""READ: what reads show from any thread, and after files were damaged."""

from __future__ import annotations

from functools import partial
from itertools import accumulate, compress, product

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._base.signatures import offered
from dengine_sm.conformance._checks import gauges, idle_readers, optional_methods, queries
from dengine_sm.conformance._engine import faults as engine_faults
from dengine_sm.conformance._engine import operations, races, shared_readers
from dengine_sm.conformance._engine.operations import run_on_engine
from dengine_sm.conformance._faults import damage
from dengine_sm.conformance._harness.skips import not_bound, not_tested
from dengine_sm.conformance._subject.key_value_workload import KEYS
from dengine_sm.conformance._subject.large_states import large_sample
from dengine_sm.conformance._subject.observers import expect_whole_chunks, log_to_observe, observe
from dengine_sm.conformance._subject.shapes import read
from dengine_sm.conformance._subject.subject import query_reads
from dengine_sm.conformance._subject.trial import Case, Trial, check
from dengine_sm.contract import ScanResult, SupportsQueries, Survives
from dengine_sm.kv import Put, encode_command


class ReadChecks:
    """The checks of READ-1 to READ-6, and SHARE-1."""

    @check("READ-1")
    def test_read_1_threads_see_whole_chunks(self, trial: Trial) -> None:
        """Read from threads while entries are applied; compare with the state at chunk ends.

        Reads, chunks and flushes are paused in the middle while the others run. This finds a torn
        read, an old value that stays in a cache, and an engine that fails in another thread or with
        many views. The files must not grow because a thread has read once and then stays idle.
        """
        run_on_engine(trial, operations.other_threads)
        run_on_engine(trial, races.paused_reads, races.paused_writes, races.paused_flushes)
        run_on_engine(trial, operations.concurrent_writes)
        if trial.findings:
            return
        with trial.case(log_to_observe(trial)) as case:
            expect_whole_chunks(case)
        idle_readers.files_stay_small(trial)

    @check("READ-2")
    def test_read_2_a_scan_is_one_point_in_time(self, trial: Trial) -> None:
        """Scan from threads while entries are applied; then scan ranges of every kind.

        The optional `get_many` must agree with `get`, also from threads.

        In an engine, this finds a scan that goes wrong at a page boundary, among deleted rows, in
        an empty or inverted range, or beside another scan. It also finds a view that expires.
        """
        run_on_engine(trial, operations.ranges)
        if trial.findings:
            return

        with trial.case(log_to_observe(trial)) as case:
            driver = case.open()
            machine = driver.machine
            has_get_many = Capabilities.of(machine, "").get_many == getattr(machine, "get_many", 0)
            if has_get_many and not trial.is_only_an_engine:
                optional_methods.several_keys(trial)

            if not driver.has_scan:
                if has_get_many:
                    return
                not_bound("the machine has neither scan_prefix nor get_many")

            for observation in observe(case, {_SCAN: lambda machine: machine.scan_prefix(b"")}):
                case.expect("error of a scan in another thread", "", observation.error)
                if not observation.error:
                    scanned: ScanResult = observation.value
                    what = "a scan in another thread"
                    case.expect_state_at(what, scanned.last_applied, {_SCAN: scanned.entries})

        limits = (None, 0, 2), (None, 1, 9)
        options = product(KEYS, (None, *KEYS), *limits)
        ranges = trial.rng.sample(list(options), trial.if_fast(80))

        def run(case: Case) -> None:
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

        trial.explore(run)
        if not (trial.findings or trial.is_only_an_engine):
            # Also try every combination of prefix, start and limits, on a state of twenty items.
            # The prefixes and starts are taken from the machine's own keys.
            with trial.case(large_sample(trial, 20)) as case:
                driver = case.open(is_noted=False, applied=case.chunks)
                keys = [key for key, _ in driver.state()[_SCAN]]
                bounds = {part for key in keys[:: len(keys) // 2 + 1] for part in (key, key[:-1])}
                ranges = [*product([b"", *sorted(bounds)], [None, *sorted(bounds)], *limits)]
                run(case)

    @check("READ-3")
    def test_read_3_keys_and_values_are_any_bytes(self, trial: Trial) -> None:
        """Put odd, empty and longest keys and values, and some that are too long.

        An engine gets incompressible keys up to its limit, keys that a collation, an encoding or a
        hash confuses, and values that resemble tombstones, numbers or compressed data. The `get` of
        a custom machine gets hostile keys, and must return bytes or `None`, or raise `QueryError`.
        """
        run_on_engine(trial, operations.edges)
        if trial.findings:
            return

        if not trial.is_key_value:
            if not trial.logs_effects:
                optional_methods.expect_bytes(trial, "get")
                queries.attack(trial, "key")
            elif not trial.has_engine:
                not_bound("the machine is not key-value")
            return

        most_key = trial.limits.max_key_bytes
        most_value = trial.limits.max_value_bytes
        rows = {bytes([number]) * 3: bytes([number]) for number in range(256)}
        rows |= dict.fromkeys(KEYS, b"")
        # The bytes are random, because an engine's limit may apply after compression.
        rows |= {trial.rng.randbytes(size): b"long key" for size in (most_key, most_key + 1)}
        noise = trial.rng.randbytes(min(most_value, trial.effort(5, 64, 1024) << 20))
        rows |= {b"v0": noise.ljust(most_value, b"\0"), b"v1": bytes(most_value + 1)}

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

    @check("READ-4", needs=Survives.KILL)
    def test_read_4_damage_is_never_read_as_data(self, trial: Trial) -> None:
        """Cut files short, and flip bits in keys and values; each read is right or raises.

        Bits are flipped after `stop`, and I/O also fails while the machine runs. Each read must
        raise `StorageError`, or show the state at the machine's `last_applied()`. A machine on disk
        therefore needs checksums: SQLite's `quick_check` does not cover values.

        An engine also meets lost connections and flipped bits while it is open. The files of a
        custom machine are not damaged while it runs, or after a kill.
        """
        engine_faults.fail_reads(trial)
        damage.damage_files(trial)

    @check("READ-5")
    def test_read_5_queries_change_nothing(self, trial: Trial) -> None:
        """Query between chunks, from threads and with hostile bytes; compare with other replicas.

        A machine that gets queries after each chunk must end with the same results and state as one
        that gets none. Queries from other threads must see whole chunks. Hostile queries,
        which are derived from the workload's queries and commands, must return bytes or raise
        `QueryError`, and change nothing. Without `Workload.queries`, the clause is not tested. A
        query that reads the clock or uses randomness gets a warning.
        """
        if not trial.workload.queries:
            if offered(trial.unstarted, SupportsQueries) is None:
                not_bound("the machine has no handle_query")
            not_tested("the workload has no queries", "give Workload.queries")
        optional_methods.expect_bytes(trial, "handle_query")
        trial.explore(queries.change_nothing)
        if not trial.findings:  # a finding from a short history is easier to understand
            queries.warn_of_clocks(trial)
            queries.attack(trial, "query")
            with trial.case(log_to_observe(trial)) as case:
                expect_whole_chunks(case, query_reads(trial.workload.queries))

    @check("READ-6")
    def test_read_6_metrics_are_valid_and_change_nothing(self, trial: Trial) -> None:
        """Call `prometheus_metrics` between chunks, from a thread, and on a large state.

        A node must be able to serve every gauge. The machine must have the same results and state
        as one that is never asked, and the same snapshot if its snapshots are reproducible.
        """
        if Capabilities.of(trial.unstarted, "").prometheus_metrics is None:
            not_bound("the machine has no prometheus_metrics that fits SupportsMetrics")
        gauges.check_gauges(trial)

    @check("SHARE-1", needs=Survives.KILL)
    def test_share_1_other_processes_read_whole_writes(self, trial: Trial) -> None:
        """Read beside writers that are busy, stopped and killed; kill a reader with a view.

        A reader and a writer may close in either order, also in one process. The files must stop
        growing after a reader is killed, or a view is closed or dropped.
        """
        shared_readers.shared_readers(trial)


_SCAN = "scan_prefix(b'')"
