"""How long a rolling upgrade pauses commands, beside a rolling restart without an upgrade.

    python -m benchmarks rolling
    python -m benchmarks.rolling [--mb 10 100] [--forkable] [--scratch DIR]

Three hosts run the `SimpleStateMachine` of `rolling_machine.py` under `dengine-sm run`, on one
server of etcd. A client has the old class and all three addresses. It sends a command 10 ms after
each answer, and a gap is the time between two of its answers.

1. The restart stops and starts one host after the other, with the same code.
2. The upgrade does the same with a version that changes a rule, and lists the old version in
   `same_commands_as`. It lasts until 10 s after the snapshot that follows the switch.

A `save` pauses only its own host, so each host gets a further client once all have the new code.
The pause at the switch is the longest gap of these three clients, from a second before the last
answer by the old rule until the upgrade's end. It is compared with that snapshot's `save`.
With `--forkable`, both versions declare `has_forkable_state`.

The program fails if an acknowledged command is lost, or if the old rule comes back. Needs `etcd`.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.measure import command_line, report
from benchmarks.rolling_machine import (
    FILL,
    NEW_FEE,
    OLD_FEE,
    PAY,
    SAVES_VARIABLE,
    Fees,
    ForkableFees,
    ForkableRaisedFees,
    RaisedFees,
)
from benchmarks.servers import PORT, own, start_etcd
from dengine_sm import connect
from dengine_sm.errors import DEngineError

SIZES_MB = 10, 100
_INTERVAL_S = 0.01
_BETWEEN_HOSTS_S = 2.0
_BEFORE_SWITCH_S = 1.0
_SETTLE_S = 10.0
"""How long to allow for the test and the upload of a snapshot."""
_LIMIT_S = 300.0


def _wait_until(condition: Callable[[], object], subject: str) -> None:
    deadline_s = time.monotonic() + _LIMIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"waited {_LIMIT_S:.0f} s for {subject}")
        time.sleep(0.1)


class _Host:
    """Runs `dengine-sm run`, at most until the stack ends."""

    def __init__(self, stack: ExitStack, root: Path, number: int, url: str) -> None:
        self.address = f"127.0.0.1:{PORT + 40 + number}"
        self._stack = stack
        self._name = f"host-{number}"
        self._output = root / f"{self._name}.log"
        self._environment = os.environ | {
            "DENGINE_SM__NODE__NAME": self._name,
            "DENGINE_SM__NODE__DATA_DIR": str(root / self._name),
            "DENGINE_SM__SERVER__LISTEN": self.address,
            "DENGINE_SM__LOG__URL": url,
            SAVES_VARIABLE: str(root / "saves"),
        }

    def start(self, cls: type[Fees]) -> None:
        machine = f"{cls.__module__}:{cls.__name__}"
        command = [sys.executable, "-m", "dengine_sm.cli", "run", "--machine", machine]
        with self._output.open("ab") as output:
            process = subprocess.Popen(command, env=self._environment, stdout=output, stderr=output)
        self._process = own(self._stack, process)
        _wait_until(self._is_ready, f"the start of {self._name}")

    def stop(self) -> None:
        self._process.terminate()
        if self._process.wait(_LIMIT_S):
            raise self._failure()

    def _is_ready(self) -> bool:
        if self._process.poll() is not None:
            raise self._failure()

        connection = HTTPConnection(self.address, timeout=_LIMIT_S)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def _failure(self) -> RuntimeError:
        code = self._process.returncode
        return RuntimeError(f"{self._name} has exited with {code}:\n{self._output.read_text()}")


class _Answer(NamedTuple):
    at_s: float
    number: int
    fee: int


@dataclass
class _Calls:
    """The outcomes of one client's payments."""

    answers: list[_Answer] = field(default_factory=list)
    failures: list[DEngineError] = field(default_factory=list)
    ended_s: float = 0.0

    def longest_gap_s(self, since_s: float = 0.0) -> float:
        times_s = [*(answer.at_s for answer in self.answers), self.ended_s]
        return max(later - earlier for earlier, later in pairwise(times_s) if later >= since_s)


@contextmanager
def _paying(hosts: Sequence[_Host]) -> Iterator[_Calls]:
    """Run a client of these hosts in a thread, and enter the block at its first answer."""
    calls = _Calls()
    is_done = threading.Event()

    def pay() -> None:
        while not is_done.wait(_INTERVAL_S):
            try:
                number, fee = map(int, client.execute(PAY).split())
            except DEngineError as error:
                calls.failures.append(error)
            else:
                calls.answers.append(_Answer(time.monotonic(), number, fee))
        calls.ended_s = time.monotonic()

    addresses = ",".join(host.address for host in hosts)
    with connect(Fees, addresses) as client, ThreadPoolExecutor(1) as thread:
        paid = thread.submit(pay)
        try:
            _wait_until(lambda: calls.answers or paid.done(), "the first answer")
            yield calls
        finally:
            is_done.set()
        paid.result()


def _start_cluster(stack: ExitStack, root: Path, size_mb: int, cls: type[Fees]) -> list[_Host]:
    [endpoint] = start_etcd(stack, root, size=1)["endpoints"]
    hosts = [_Host(stack, root, number, f"etcd://{endpoint}/bench") for number in range(3)]
    for host in hosts:
        host.start(cls)

    with connect(Fees, hosts[0].address) as client:
        for _ in range(size_mb):
            client.execute(FILL)
    return hosts


def _roll(hosts: Sequence[_Host], cls: type[Fees]) -> None:
    for host in hosts:
        host.stop()
        host.start(cls)
        time.sleep(_BETWEEN_HOSTS_S)


def _saves_s(root: Path, since_s: float) -> list[float]:
    """Return the duration of each `save` that has begun since a time."""
    lines = (root / "saves").read_text().splitlines()
    spans = [map(float, line.split()) for line in lines]
    return [ended_s - began_s for began_s, ended_s in spans if began_s >= since_s]


def _watch_switch(root: Path, hosts: Sequence[_Host]) -> tuple[list[_Calls], float]:
    """Return the calls of one client for each host, and a time just before the switch."""
    with ExitStack() as stack:
        clients = [stack.enter_context(_paying([host])) for host in hosts]
        _wait_until(lambda: any(one.answers[-1].fee == NEW_FEE for one in clients), "the switch")

        answers = [answer for calls in clients for answer in calls.answers]
        last_old_s = max(answer.at_s for answer in answers if answer.fee == OLD_FEE)
        since_s = last_old_s - _BEFORE_SWITCH_S
        _wait_until(lambda: _saves_s(root, since_s), "a snapshot")
        time.sleep(_SETTLE_S)
    return clients, since_s


def _check(hosts: Sequence[_Host], clients: Sequence[_Calls]) -> None:
    """Raise unless all hosts have every acknowledged payment, and the rule has changed once."""
    answers = [answer for calls in clients for answer in calls.answers]
    fees = {answer.number: answer.fee for answer in answers}
    assert len(fees) == len(answers), "a payment was lost, because its number was given again"

    in_order = [fees[number] for number in sorted(fees)]
    assert in_order == sorted(in_order), "the old rule has come back"

    states = set()
    for host in hosts:
        with connect(Fees, host.address) as client:
            states.add(client.query(b""))
    assert len(states) == 1, f"the hosts differ: {states}"

    payments, total = map(int, states.pop().split())
    assert payments >= max(fees), "the last payments were lost"

    # A call that has failed may still have been applied.
    unacknowledged = payments - len(fees)
    assert unacknowledged <= sum(len(calls.failures) for calls in clients), "a payment was repeated"
    assert 0 <= total - sum(in_order) <= unacknowledged * NEW_FEE, "other fees were acknowledged"


def _seconds(times_s: Sequence[float]) -> str:
    return ", ".join(f"{time_s:.2f} s" for time_s in times_s)


def _measure(root: Path, size_mb: int, is_forkable: bool) -> None:
    old = ForkableFees if is_forkable else Fees
    new = ForkableRaisedFees if is_forkable else RaisedFees
    with ExitStack() as stack:
        hosts = _start_cluster(stack, root, size_mb, old)
        with _paying(hosts) as restart:
            _roll(hosts, old)
        with _paying(hosts) as upgrade:
            _roll(hosts, new)
            at_switch, since_s = _watch_switch(root, hosts)

        clients = [restart, upgrade, *at_switch]
        _check(hosts, clients)

    restart_s = restart.longest_gap_s()
    upgrade_s = upgrade.longest_gap_s()
    failed = sum(len(calls.failures) for calls in (upgrade, *at_switch))
    pauses_s = [calls.longest_gap_s(since_s) for calls in at_switch]
    pause_s = max(pauses_s)
    saves_s = _saves_s(root, since_s)
    cells = {
        "Restart": f"{restart_s:.2f} s, {len(restart.failures)} failed",
        "Upgrade": f"{upgrade_s:.2f} s, {failed} failed",
        "Upgrade ÷ restart": f"{upgrade_s / restart_s:.2f}",
        "Switch": f"{pause_s:.2f} s",
        "`save`": f"{saves_s[0]:.2f} s",
        "Switch ÷ `save`": f"{pause_s / saves_s[0]:.2f}",
    }
    report("rolling", f"{size_mb:,} MB" + (", forkable" if is_forkable else ""), cells)

    acknowledged = sum(len(calls.answers) for calls in clients)
    print(f"  acknowledged: {acknowledged:,}, and none lost")
    print("  saves after the switch:", _seconds(saves_s))
    print("  each host's pause at the switch:", _seconds(pauses_s))
    print(f"  the first client's pause at the switch: {upgrade.longest_gap_s(since_s):.2f} s")
    for error in {repr(error) for calls in clients for error in calls.failures}:
        print(f"  failed: {error}")


def run(directory: Path, sizes_mb: Sequence[int] = SIZES_MB, is_forkable: bool = False) -> None:
    """Print a row for each size of the state."""
    for size_mb in sizes_mb:
        with TemporaryDirectory(dir=directory) as root:
            _measure(Path(root), size_mb, is_forkable)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rolling", description=__doc__)
    parser.add_argument("--mb", type=int, nargs="+", default=SIZES_MB, help="the state's sizes")
    parser.add_argument("--forkable", action="store_true", help="save in a child process")
    with command_line(parser) as (scratch, options):
        run(scratch, options.mb, options.forkable)
