"""Three hosts on the log `peers`, against the same hosts on `etcd://` with mutual TLS.

    python -m benchmarks peers
    python -m benchmarks.peers [--parts rates join pauses idle growth] [--rounds 5] [--scratch DIR]

A host is a process that calls the dict of `custom_machine.py` through `connect`, and a keeper under
`dengine-sm peers member` or a plain member of etcd. Both sides run the `etcd` on PATH.

- `rates` starts new servers and hosts for each turn, so that no keeper runs in etcd's turn.
- `join` restarts one application while the two others write with 10 callers each. It compares the
  median write of its one caller with that before the restart, when it had joined an idle log.
- `pauses` has one caller on each host, and reports the longest time between two of its answers.
  It kills the leader's host, with its application. A rolling restart stops and starts the
  application and the keeper of one host after the other, and waits until all vote.
- `idle` measures the keepers and their members while the applications make no calls.
- `growth` has one application, which overwrites 100 keys with values of 12 KiB. It compares the
  peaks of the first tenth with those of the whole run. That tenth has to reach the steady state:
  nodes trim the log after 64 MiB, etcd's WAL has files of 64 MB, and a member keeps up to 6,000
  entries in memory.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import NamedTuple, TypeVar

import psutil

from benchmarks.custom_machine import KEYS, VALUE, Store, next_key, serve_ours
from benchmarks.measure import (
    ROUNDS,
    answers,
    ask,
    command_line,
    in_turns,
    print_ratio,
    process,
    processes,
    report,
    spread,
)
from benchmarks.peers_servers import (
    HOSTS,
    Keepers,
    Members,
    Servers,
    disk_mib,
    private_mib,
    start_all,
    until_all_vote,
)
from dengine_sm import ClientError, connect

_PARTS = "rates", "join", "pauses", "idle", "growth"
_SIDES = Keepers, Members
_CALLERS = 1, 10
_ROUND_S = 2.0
_RESTARTS = 3
_SETTLE_S = 3.0
_IDLE_S = 20.0
_BASE_WRITES = 6000
_LARGE_KEYS = 100
_LARGE_BYTES = 12 << 10
_MIB = 1 << 20

_S = TypeVar("_S", bound=Servers)


@contextmanager
def _running(side: type[_S], root: Path) -> Iterator[tuple[_S, Path]]:
    """Yield new servers that all vote, and their directory."""
    with tempfile.TemporaryDirectory(dir=root) as name, ExitStack() as stack:
        servers = side(stack, Path(name))
        start_all(servers)
        yield servers, Path(name)


@contextmanager
def _with_hosts(side: type[_S], root: Path) -> Iterator[tuple[_S, list[Pipe]]]:
    with _running(side, root) as (servers, folder):
        calls = [(folder / f"host-{at}", serve_ours, servers.url(at), KEYS) for at in HOSTS]
        with processes(calls) as pipes:
            yield servers, pipes


def _compare_rates(root: Path, rounds: int) -> None:
    def turn(side: type[Servers]) -> dict[int, float]:
        rates = {}
        with _with_hosts(side, root) as (_, pipes):
            for callers in _CALLERS:
                ask(pipes, [(callers, _ROUND_S / 4)] * len(pipes))
                rates[callers] = ask(pipes, [(callers, _ROUND_S)] * len(pipes))
        return rates

    ours, etcd = in_turns([partial(turn, side) for side in _SIDES], rounds)
    for callers in _CALLERS:
        pairs = [(one[callers], other[callers]) for one, other in zip(ours, etcd, strict=True)]
        print_ratio(f"peers: 3 x {callers} writers", pairs, "`etcd://` with TLS")


def _serve_load(pipe: Pipe, url: str) -> None:
    """Write with the most callers, from the first request until the end."""

    def keep_writing(_: int) -> None:
        while not done.is_set():
            store.execute(b"%b=%b" % (next_key(KEYS), VALUE))

    done = threading.Event()
    with connect(Store, url) as store, store.serve(), ThreadPoolExecutor(max(_CALLERS)) as pool:
        store.execute(b"first=")
        pipe.send(None)
        pipe.recv()

        callers = pool.map(keep_writing, range(max(_CALLERS)))
        pipe.send(None)
        pipe.recv()
        done.set()
        list(callers)


def _serve_timed_writes(pipe: Pipe, url: str) -> None:
    """Answer a duration with the time of the median write."""
    with connect(Store, url) as store, store.serve():
        store.execute(b"first=")
        pipe.send(None)

        for round_s in iter(pipe.recv, None):
            times_s = []
            end_s = time.monotonic() + round_s
            while (began_s := time.monotonic()) < end_s:
                store.execute(b"%b=%b" % (next_key(KEYS), VALUE))
                times_s.append(time.monotonic() - began_s)
            pipe.send(statistics.median(times_s))


def _report_join(root: Path, rounds: int) -> None:
    before_ms = []
    after_ms = []
    for _ in range(rounds):
        with _running(Keepers, root) as (servers, folder):
            start = partial(process, folder / "host-0", _serve_timed_writes, servers.url(0))
            calls = [(folder / f"host-{at}", _serve_load, servers.url(at)) for at in HOSTS[1:]]
            with processes(calls) as others:
                with start() as host:
                    answers(others, ["begin"] * len(others))
                    before_ms.append(1000 * ask([host], [_ROUND_S]))
                with start() as host:
                    after_ms.append(1000 * ask([host], [_ROUND_S]))

    cells = {"Before": spread(before_ms, " ms"), "After": spread(after_ms, " ms")}
    report("join", "`peers`", cells)


class _Pause(NamedTuple):
    longest_s: float
    failed_calls: int


def _worst(pauses: Sequence[_Pause]) -> _Pause:
    return _Pause(max(one.longest_s for one in pauses), sum(one.failed_calls for one in pauses))


def _serve_writer(pipe: Pipe, url: str) -> None:
    """Write from each "begin" until the next "end", and answer that with the `_Pause`."""
    with connect(Store, url) as store, store.serve():
        store.execute(b"first=")
        pipe.send(None)
        pipe.send(os.getpid())

        while pipe.recv():
            longest_s = 0.0
            failed_calls = 0
            written_s = time.monotonic()
            while True:
                is_last = pipe.poll()  # so the last write begins after the fault
                try:
                    store.execute(b"%b=%b" % (next_key(KEYS), VALUE))
                except ClientError:
                    failed_calls += 1
                    continue
                longest_s = max(longest_s, time.monotonic() - written_s)
                written_s = time.monotonic()
                if is_last:
                    break

            pipe.recv()
            pipe.send(_Pause(longest_s, failed_calls))


class _Hosts:
    """The hosts of one side, which write only during its turns."""

    def __init__(self, stack: ExitStack, side: type[Servers], root: Path) -> None:
        self._servers, self._folder = stack.enter_context(_running(side, root))
        self._owners = [stack.enter_context(ExitStack()) for _ in HOSTS]
        self._pipes: dict[int, Pipe] = {}
        self._pids: dict[int, int] = {}
        for number in HOSTS:
            self._start_application(number)

    def _start_application(self, number: int) -> None:
        started = process(self._folder / f"host-{number}", _serve_writer, self._servers.url(number))
        self._pipes[number] = self._owners[number].enter_context(started)
        self._pids[number] = self._pipes[number].recv()

    def _start_again(self, number: int) -> None:
        self._servers.processes[number].wait()
        self._servers.start(number)
        until_all_vote(self._servers)
        self._start_application(number)

    def _begin(self, *numbers: int) -> None:
        for number in numbers:
            self._pipes[number].send("begin")
        time.sleep(random.uniform(0.5, 1))  # out of step with the heartbeats

    def _end(self, *numbers: int) -> _Pause:
        return _worst(answers([self._pipes[one] for one in numbers], ["end"] * len(numbers)))

    def kill_leader(self) -> _Pause:
        self._begin(*HOSTS)
        leader = until_all_vote(self._servers)
        self._servers.processes[leader].kill()
        os.kill(self._pids[leader], signal.SIGKILL)

        time.sleep(0.3)  # a member ends just after its keeper; no election is so quick
        pause = self._end(*{*HOSTS} - {leader})

        with suppress(ConnectionError):
            self._owners[leader].close()
        self._start_again(leader)
        return pause

    def restart_all(self) -> _Pause:
        pauses = []
        self._begin(*HOSTS)
        for number in HOSTS:
            pauses.append(self._end(number))
            self._owners[number].close()
            self._servers.processes[number].terminate()

            self._start_again(number)
            self._begin(number)
        return _worst([*pauses, self._end(*HOSTS)])


def _compare_pauses(root: Path, rounds: int) -> None:
    with ExitStack() as stack:
        sides = [_Hosts(stack, side, root) for side in _SIDES]

        kills = in_turns([one.kill_leader for one in sides], rounds)
        _report_pauses("a kill of the leader's host", *kills)

        restarts = in_turns([one.restart_all for one in sides], min(rounds, _RESTARTS))
        _report_pauses("a rolling restart", *restarts)


def _report_pauses(event: str, ours: Sequence[_Pause], etcd: Sequence[_Pause]) -> None:
    etcd_s = statistics.median(one.longest_s for one in etcd)
    for log, pauses in {"`etcd` with TLS": etcd, "`peers`": ours}.items():
        times_s = [one.longest_s for one in pauses]
        cells = {
            "Writes pause for": spread(times_s, " s"),
            "Failed calls": str(_worst(pauses).failed_calls),
        }
        if pauses is ours:  # election timeouts are random, so single rounds make no pairs
            cells["÷ `etcd`"] = f"{statistics.median(times_s) / etcd_s:.2f}"
        report("failover", f"{log}, {event}", cells)


def _report_idle(root: Path) -> None:
    def cpu_s(one: psutil.Process) -> float:
        return sum(one.cpu_times()[:2])

    with _with_hosts(Keepers, root) as (servers, _):
        keepers = [psutil.Process(one.pid) for one in servers.processes.values()]
        members = [one.children()[0] for one in keepers]

        time.sleep(_SETTLE_S)
        before_s = {one: cpu_s(one) for one in (*keepers, *members)}
        time.sleep(_IDLE_S)

        for name, group in {"keeper": keepers, "member": members}.items():
            used_s = max(cpu_s(one) - before_s[one] for one in group)
            cells = {
                "CPU": f"{1000 * used_s / _IDLE_S:.1f} ms/s",
                "Threads": str(max(one.num_threads() for one in group)),
                "Descriptors": str(max(one.num_fds() for one in group)),
                "Memory": f"{max(one.memory_info().rss for one in group) / _MIB:.1f} MiB",
            }
            report("idle_peer", name, cells)


def _serve_large_writes(pipe: Pipe, url: str) -> None:
    """Answer a number after as many writes."""
    with connect(Store, url) as store, store.serve():
        pipe.send(None)
        for writes in iter(pipe.recv, None):
            for _ in range(writes):
                value = random.randbytes(_LARGE_BYTES // 2).hex().encode()
                store.execute(b"%b=%b" % (next_key(_LARGE_KEYS), value))
            pipe.send(None)


def _report_growth(root: Path, base_writes: int) -> None:
    disk = []
    memory = []
    peaks = []
    with (
        _running(Keepers, root) as (servers, folder),
        process(folder / "host", _serve_large_writes, servers.url(0)) as writer,
    ):
        for writes in (base_writes, 9 * base_writes):
            writer.send(writes)
            is_done = False
            while not is_done:
                is_done = writer.poll(1)
                disk += map(disk_mib, servers.data)
                memory += [private_mib(one.pid) for one in servers.processes.values()]
            writer.recv()
            peaks.append({"disk": max(disk), "private memory": max(memory)})

    base, whole = peaks
    for name in base:
        cells = {
            f"{base_writes:,} writes": f"{base[name]:,.0f} MiB",
            f"{10 * base_writes:,} writes": f"{whole[name]:,.0f} MiB",
            "Ratio": f"{whole[name] / base[name]:.2f}",
        }
        report("members", name, cells)


def run(
    root: Path, parts: Sequence[str] = _PARTS, rounds: int = ROUNDS, writes: int = _BASE_WRITES
) -> None:
    """Print the figures of each part."""
    root = root.absolute()
    if "rates" in parts:
        _compare_rates(root, rounds)
    if "join" in parts:
        _report_join(root, rounds)
    if "pauses" in parts:
        _compare_pauses(root, rounds)
    if "idle" in parts:
        _report_idle(root)
    if "growth" in parts:
        _report_growth(root, writes)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--writes", type=int, default=_BASE_WRITES, help="a tenth of `growth`")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.parts, asked.rounds, asked.writes)
