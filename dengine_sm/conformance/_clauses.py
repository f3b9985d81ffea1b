"""A test method for each clause. The manual's page of the contract shows their docstrings."""

from __future__ import annotations

import functools
from collections.abc import Callable

from dengine_sm.conformance._engine.long_views import HoldingFixtures
from dengine_sm.conformance._stages import NEEDS, run_stages
from dengine_sm.conformance._subject.trial import Trial, check
from dengine_sm.contract import Survives

_Test = Callable[..., None]


def _staged(clause: str) -> Callable[[_Test], _Test]:
    """Return a decorator that makes a method without a body run the clause's rows of `STAGES`."""

    def decorate(method: _Test) -> _Test:
        body = functools.wraps(method)(lambda _, trial: run_stages(trial, clause))
        test: _Test = check(clause, NEEDS.get(clause, Survives.NOTHING))(body)
        return test

    return decorate


class ClauseChecks(HoldingFixtures):
    """The checks of the contract's clauses, in the order in which they run."""

    @_staged("START-1")
    def test_start_1_construction_touches_no_file(self, trial: Trial) -> None:
        """Construct machines on a new and on a used directory; no file may change or stay open."""

    @_staged("START-2")
    def test_start_2_starts_and_stops_leak_nothing(self, trial: Trial) -> None:
        """Start, apply and stop many times, some after a failed start; then test neighbours.

        This finds leaked threads, descriptors, processes and temporary files, also after an
        engine's view is closed in the middle of a scan. A count that rises more slowly than once
        for each restart gets only a warning, because a library's pool may still be filling.

        No file may be open after `stop`, even if another thread has read. Filling, resetting,
        rebuilding or destroying one state must leave its running and stopped neighbours unchanged.
        """

    @_staged("START-3")
    def test_start_3_a_stopped_machine_refuses(self, trial: Trial) -> None:
        """Make every call before `start` and after `stop`; each must raise `NotRunningError`."""

    @_staged("APPLY-1")
    def test_apply_1_each_entry_has_its_result(self, trial: Trial) -> None:
        """Compare the indices of entries and results."""

    @_staged("APPLY-2")
    def test_apply_2_state_and_last_applied_change_together(self, trial: Trial) -> None:
        """Read from threads while entries are applied; compare each read with `last_applied()`.

        A read must show a state between the `last_applied()` just before it and that just after it.

        `is_empty` must agree with `len`, and `entry_term` with the log, though a term may be
        `None`. `update_last_applied` and `persist_last_applied` must accept the current id, and
        must never change `last_applied()`.
        """

    @_staged("APPLY-3")
    def test_apply_3_a_failed_chunk_changes_nothing(self, trial: Trial) -> None:
        """Let writes fail while a chunk is applied, and read the state after.

        If the plugin buffers its writes, so that no chunk fails, the clause is not tested. The
        verdict can still be `passed`.
        """

    @_staged("APPLY-4")
    def test_apply_4_chunks_do_not_matter(self, trial: Trial) -> None:
        """Compare chunks with the same entries applied one at a time; vary an engine's writes.

        The check also builds a large state with the workload's `grow`, of which `len`, `get` and
        the pages of `scan_prefix` must miss no item. It prints the apply rate near the first and
        the last item. The rate never fails the check, but a steep drop suggests that each chunk
        copies or rewrites the state.

        In an engine, it finds a large write that readers see in part, a deleted or overwritten row
        that returns after flushes and restarts, a cache that goes stale when a file or a slot is
        used again, and a `get_many` that mishandles absent or repeated keys.
        """

    @_staged("APPLY-5")
    def test_apply_5_malformed_commands_are_rejected(self, trial: Trial) -> None:
        """Apply damaged and hostile commands; then read, restart and install a snapshot.

        The check finds the fields of the workload's commands, in words, JSON, CBOR or raw bytes.
        The summary says if it has left fields out. It truncates the commands, and replaces each
        field by:

        - every other type, and objects and arrays with missing, extra or repeated items;
        - NaN, infinity, negative and huge numbers, and extreme or impossible dates;
        - empty, long and unusual texts, as with invalid UTF-8, NUL, quotes or line separators;
        - deeply nested values.

        A machine may accept or reject each of them, but must not raise. Afterwards all replicas
        must give the same results and state, which finds a cache or a counter that survives a
        rollback. A rejection must also keep the effects of earlier entries of its chunk.

        A subclass of the key-value machine gets only a sample of these commands, and a `Machine`
        gets no replaced fields.
        """

    @_staged("CRASH-1")
    def test_crash_1_a_killed_machine_has_the_state_of_its_id(self, trial: Trial) -> None:
        """Kill processes at many instants; each must recover the state at its `last_applied()`.

        The kills also hit compactions, rollovers and an engine's large writes. Afterwards, the
        plugin must take more writes and restart with them, which finds a leftover file.

        A machine may refuse to open after a kill before its first `start` has returned, because the
        node then rebuilds it. It must never open with a wrong state.
        """

    @_staged("CRASH-2")
    def test_crash_2_a_killed_machine_keeps_what_was_flushed(self, trial: Trial) -> None:
        """Kill processes after `flush` and `stop`; nothing applied before those calls may be lost.

        The same holds for `flush_async`, `save_hard_state` and both `persist_` methods. This also
        finds a `flush` that misses a rejected command, an entry without data, an unusual text, or a
        chunk that overlaps it in another thread.
        """

    @_staged("CRASH-3")
    def test_crash_3_a_power_failure_is_as_a_kill(self, trial: Trial) -> None:
        """Simulate a power failure at each sync, and start on the files that it leaves.

        This finds a missing sync, also in a compaction or a rollover. A machine may refuse to open
        after a power failure before its first `flush` or `stop` has returned. The check needs
        `strace`.
        """

    @_staged("CRASH-4")
    def test_crash_4_a_full_disk_is_reported(self, trial: Trial) -> None:
        """Let writes fail as on a full disk; then make room, and restart the machine.

        A node waits for room if the error or its cause is the system's "No space left on device".
        Entries that are applied after a failed write must survive a restart. An engine's write on a
        full disk or with I/O errors must raise or take effect. After it, and after reopening, `get`
        must agree with a scan.
        """

    @_staged("SNAP-1")
    def test_snap_1_a_snapshot_holds_the_state_at_its_label(self, trial: Trial) -> None:
        """Apply entries while a snapshot is written, and install it.

        This finds a snapshot that pins its state too late or shares objects with the live state,
        and an engine's view that shows later writes. `snapshot_metadata` must return the metadata
        that was recorded last.

        With `has_forkable_state`, entries are applied while a forked child waits to save. Its
        snapshot must not show them. The machine may keep no file, and `save` may change no
        attribute and no answer. Both are also tested after a `load`.
        """

    @_staged("SNAP-2")
    def test_snap_2_a_snapshot_and_the_rest_give_the_whole(self, trial: Trial) -> None:
        """Install a snapshot, also of an earlier version; apply more entries; compare the states.

        Neither the source nor the machine that installs a snapshot may change its files, and the
        snapshot is deleted after the install. After `reset`, the state must be empty, also after a
        restart, and accept a snapshot or a replay. The files may have any names in UTF-8, except
        the node's own: `SNAPSHOT` and `SNAPSHOT.tmp`.

        **Reloads.** A custom machine must give the same answers after a snapshot or a restart, also
        for values in another spelling, such as with leading zeros. Its objects may differ, because
        a correct `save` may sort. But a snapshot that a node would discard fails the check, even if
        no answer differs.

        **Limits.** Each collection grows beyond the integer constants in your code, and a pass
        names each such limit that it has not reached. At these sizes, an exception that needs no
        reload is only a warning.

        **Upgrades.** Each of `readable_formats` is tested with its entry in `earlier_versions`, or
        is listed as not tested. Given a class, the new code takes over its states in three ways: it
        replays the log with the old `Entry.format`, installs the old snapshot, and, if it is
        durable, starts on the old directory. The check fails if:

        - a call raises, or the upgraded state answers differently after its next snapshot;
        - the upgraded state differs from the replay in a part of an answer that the earlier version
          has shown too;
        - the replay rejects a command that was accepted, and so loses what the snapshot keeps.

        The names, order and units of an answer's parts may change. A part without a counterpart,
        such as a new timestamp, is listed as not tested. Without `same_commands_as`, a node makes
        such a replay only under `accept_replay_until`, or if the log has its version already.

        **Upgrades with `same_commands_as`.** For a version that is listed there, the check also
        sends new and rejected commands, and fails if:

        - a result under the old `Entry.format` is not the old code's, apart from the reason of a
          rejection. Under the new format, any rule may change;
        - the three ways differ in any answer, before or after the switch to the new format, or in a
          reproducible snapshot;
        - a load of the old snapshot gives other answers under another hash seed, or uses a clock,
          randomness or the environment to convert it.

        A query may change, so a read that differs from the old code's in all three ways gets only a
        warning. Without `same_commands_as`, a load may draw random values, because all hosts adopt
        the first conversion that is published.

        Given only a snapshot, the check fails if a call raises, if the state is empty, or if the
        next snapshot changes it. With `same_commands_as`, it also compares the loads.
        """

    @_staged("SNAP-3")
    def test_snap_3_equal_states_give_identical_bytes(self, trial: Trial) -> None:
        """Compare snapshots with those of `MemoryEngine`, and install a snapshot of that engine.

        For a custom machine with `has_reproducible_snapshots`, the checksums must be equal after
        other chunks, a restart and an install, and in another process.
        """

    @_staged("SNAP-4")
    def test_snap_4_snapshots_take_bounded_memory(self, trial: Trial) -> None:
        """Measure the memory of a process that writes and installs a large state.

        An engine's scan may load pages of rows, but not all rows. If no item holds a long text, the
        check passes, and lists this part as not tested. It does not apply if, after a start, over
        half of the state is in Python objects, as in a large cache. On free-threaded Python, the
        process may use 32 MiB more.
        """

    @_staged("SNAP-5")
    def test_snap_5_a_failed_snapshot_changes_nothing(self, trial: Trial) -> None:
        """Cancel snapshots, write one into a missing directory, and install a damaged one."""

    @_staged("READ-1")
    def test_read_1_threads_see_whole_chunks(self, trial: Trial) -> None:
        """Read from threads while entries are applied; compare with the state at chunk ends.

        Reads, chunks and flushes are paused in the middle while the others run. This finds a torn
        read, an old value that stays in a cache, and an engine that fails in another thread or with
        many views. The files must not grow because a thread has read once and then stays idle.
        """

    @_staged("READ-2")
    def test_read_2_a_scan_is_one_point_in_time(self, trial: Trial) -> None:
        """Scan from threads while entries are applied; then scan ranges of every kind.

        The optional `get_many` must agree with `get`, also from threads.

        In an engine, this finds a scan that goes wrong at a page boundary, among deleted rows, in
        an empty or inverted range, or beside another scan. It also finds a view that expires.
        """

    @_staged("READ-3")
    def test_read_3_keys_and_values_are_any_bytes(self, trial: Trial) -> None:
        """Put odd, empty and longest keys and values, and some that are too long.

        An engine gets incompressible keys up to its limit, keys that a collation, an encoding or a
        hash confuses, and values that resemble tombstones, numbers or compressed data. The `get` of
        a custom machine gets hostile keys, and must return bytes or `None`, or raise `QueryError`.
        """

    @_staged("READ-4")
    def test_read_4_damage_is_never_read_as_data(self, trial: Trial) -> None:
        """Cut files short, and flip bits in keys and values; each read is right or raises.

        Bits are flipped after `stop`, and I/O also fails while the machine runs. Each read must
        raise `StorageError`, or show the state at the machine's `last_applied()`. A machine on disk
        therefore needs checksums: SQLite's `quick_check` does not cover values.

        An engine also meets lost connections and flipped bits while it is open. The files of a
        custom machine are not damaged while it runs, or after a kill.
        """

    @_staged("READ-5")
    def test_read_5_queries_change_nothing(self, trial: Trial) -> None:
        """Query between chunks, from threads and with hostile bytes; compare with other replicas.

        A machine that gets queries after each chunk must end with the same results and state as one
        that gets none. Queries from other threads must see whole chunks. Hostile queries,
        which are derived from the workload's queries and commands, must return bytes or raise
        `QueryError`, and change nothing. Without `Workload.queries`, the clause is not tested. A
        query that reads the clock or uses randomness gets a warning.
        """

    @_staged("READ-6")
    def test_read_6_metrics_are_valid_and_change_nothing(self, trial: Trial) -> None:
        """Call `prometheus_metrics` between chunks, from a thread, and on a large state.

        A node must be able to serve every gauge. The machine must have the same results and state
        as one that is never asked, and the same snapshot if its snapshots are reproducible.
        """

    @_staged("SHARE-1")
    def test_share_1_other_processes_read_whole_writes(self, trial: Trial) -> None:
        """Read beside writers that are busy, stopped and killed; kill a reader with a view.

        A reader and a writer may close in either order, also in one process. The files must stop
        growing after a reader is killed, or a view is closed or dropped.
        """

    @_staged("DET-1")
    def test_det_1_replicas_agree(self, trial: Trial) -> None:
        """Compare a real node with a reference replica, under another hash seed and time zone.

        The node runs in other processes, and the reference replica gets only its log entries. The
        node also meets reads, snapshots, purges, cancelled calls, kills, restores, large values,
        long gaps in time, and a directory whose name a URI, a glob or SQL must escape.

        The check fails if a result, a read or a reproducible snapshot differs, if a call raises, or
        if the node finds a state or a snapshot unusable. Other hash seeds find answers, and a
        custom machine's deadlines, that follow `hash()` or the order of a set. For a `Machine`, the
        check only replays a log in another process.
        """

    @_staged("DET-2")
    def test_det_2_applying_looks_at_the_log_alone(self, trial: Trial) -> None:
        """Apply a log, and detect any use of clocks, randomness, environment, files or network.

        Traffic on a socket that was open before gets a warning, because the machine may keep its
        state on a server. Imports, logging, time zones and installed packages' data are allowed.
        SQLite's clock and random functions count too, also in a `DEFAULT`, a trigger or a view.
        """

    @_staged("DET-3")
    def test_det_3_expiry_follows_the_log(self, trial: Trial) -> None:
        """Let keys and sessions expire, one by one and many at once, while wall clocks jump.

        Replicas must also agree on the optional `next_deadline` after a restart and an install.
        With `on_deadline`, it must change nothing and not follow the wall clock, and no deadline
        may stay due.
        """
