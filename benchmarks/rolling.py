"""How long a rolling upgrade pauses commands, beside a rolling restart without an upgrade.

    python -m benchmarks rolling
    python -m benchmarks.rolling [--mb 10 100] [--logs peers postgres] [--forkable]
                                 [--old-python PYTHON] [--scratch DIR]

Three hosts run the `SimpleStateMachine` of `rolling_machine.py` under `dengine-sm run`. A client
has the old class and all three addresses. It sends a command 10 ms after each answer, and a gap is
the time between two of its answers.

1. The restart stops and starts one host after the other, with the same code.
2. The upgrade does the same with a version that changes a rule, and lists the old version in
   `same_commands_as`. It then runs `dengine-sm switch` against the first host, and lasts until all
   hosts have the common state.

The first host rebuilds its state from the last old snapshot (the rebase), and switches. One host
then saves, and the two others adopt its snapshot. The pauses for the rebase and the adoptions are
those that the hosts log. Each host also gets a client of its own for the switch, and "Switch" is
the longest gap of these three clients.

With `--forkable`, both versions declare `has_forkable_state`. With `--old-python`, the hosts of the
old version run the release that is installed for that Python.

The program fails if a call fails, if an acknowledged command is lost, if the old rule comes back,
if two hosts rebuild at the same time, or if the hosts end with different states. Needs the servers
of the logs, which for `peers` is `etcd`.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from http.client import HTTPConnection
from itertools import pairwise, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import rolling_machine
from benchmarks.measure import command_line, report
from benchmarks.peers_servers import HOSTS, Keepers, start_all
from benchmarks.rolling_machine import (
    FILL,
    NEW_FEE,
    PAY,
    SAVES_VARIABLE,
    Fees,
    ForkableFees,
    ForkableRaisedFees,
    RaisedFees,
)
from benchmarks.servers import LOGS, PORT, own, start_for_url
from dengine_sm import connect
from dengine_sm.errors import DEngineError

SIZES_MB = 10, 100
USUAL_LOGS = "peers", "postgres"
_LOG_NAMES = {"peers": "`peers`", "postgres": "PostgreSQL", "etcd": "etcd", "nats": "NATS"}
_CLI = "-m", "dengine_sm.cli"
_PAUSED = re.compile(r"this host has (rebuilt|adopted) .* paused for ([\d.]+) s")
_ROUNDING_S = 0.05
"""A host logs its pause in tenths of a second."""
_INTERVAL_S = 0.01
_BETWEEN_HOSTS_S = 2.0
_LIMIT_S = 300.0


def _wait_until(condition: Callable[[], object], subject: str) -> None:
    deadline_s = time.monotonic() + _LIMIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"waited {_LIMIT_S:.0f} s for {subject}")
        time.sleep(0.1)


class _Pause(NamedTuple):
    """The time in which a host has rebuilt its state, by the wall clock."""

    began_s: float
    ended_s: float
    is_adoption: bool

    @property
    def duration_s(self) -> float:
        return self.ended_s - self.began_s


class _Host:
    """Runs `dengine-sm run`, at most until the stack ends."""

    def __init__(self, stack: ExitStack, root: Path, number: int, url: str) -> None:
        self.address = f"127.0.0.1:{PORT + 40 + number}"
        self._stack = stack
        self._root = root
        self._name = f"host-{number}"
        self._output = root / f"{self._name}.log"
        self._environment = os.environ | {
            "DENGINE_SM__NODE__NAME": self._name,
            "DENGINE_SM__NODE__DATA_DIR": str(root / self._name),
            "DENGINE_SM__SERVER__LISTEN": self.address,
            "DENGINE_SM__LOG__URL": url,
            SAVES_VARIABLE: str(root / "saves"),
        }

    def start(self, cls: type[Fees], python: Path) -> None:
        # The host runs outside the checkout, so that another Python does not import this release.
        machine = f"rolling_machine:{cls.__name__}"
        command = [str(python), *_CLI, "run", "--machine", machine, "--log-format", "json"]
        with self._output.open("wb") as output:
            process = subprocess.Popen(
                command, cwd=self._root, env=self._environment, stdout=output, stderr=output
            )
        self._process = own(self._stack, process)
        _wait_until(self._is_ready, f"the start of {self._name}")

    def stop(self) -> None:
        self._process.terminate()
        if self._process.wait(_LIMIT_S):
            raise self._failure()

    def has_common_state(self) -> bool:
        if self._process.poll() is not None:
            raise self._failure()
        return bool(re.search("(published|adopted) the common state", self._output.read_text()))

    def pauses(self) -> Iterator[_Pause]:
        """Yield the rebases and adoptions that this host has logged since its last start."""
        for line in self._output.read_text().splitlines():
            if found := _PAUSED.search(line):
                ended_s = datetime.fromisoformat(json.loads(line)["time"]).timestamp()
                yield _Pause(ended_s - float(found[2]), ended_s, found[1] == "adopted")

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

    def longest_gap_s(self) -> float:
        times_s = [*(answer.at_s for answer in self.answers), self.ended_s]
        return max(later - earlier for earlier, later in pairwise(times_s))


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


def _start_log(stack: ExitStack, root: Path, log: str) -> list[str]:
    """Start the servers of a log, and return its URL for each host."""
    if log != "peers":
        return [start_for_url(stack, root, log)] * len(HOSTS)

    keepers = Keepers(stack, root)
    start_all(keepers)
    return [keepers.url(number) for number in HOSTS]


def _start_hosts(
    stack: ExitStack, root: Path, log: str, cls: type[Fees], python: Path
) -> list[_Host]:
    shutil.copy(rolling_machine.__file__, root)
    urls = _start_log(stack, root, log)
    hosts = [_Host(stack, root, number, url) for number, url in enumerate(urls)]
    for host in hosts:
        host.start(cls, python)
    return hosts


def _fill(host: _Host, size_mb: int) -> None:
    with connect(Fees, host.address) as client:
        for _ in range(size_mb):
            client.execute(FILL)


def _roll(hosts: Sequence[_Host], cls: type[Fees], python: Path) -> None:
    for host in hosts:
        host.stop()
        host.start(cls, python)
        time.sleep(_BETWEEN_HOSTS_S)


def _saves_s(root: Path, since_s: float) -> list[float]:
    """Return the duration of each `save` that has begun since a time."""
    lines = (root / "saves").read_text().splitlines()
    spans = [map(float, line.split()) for line in lines]
    return [ended_s - began_s for began_s, ended_s in spans if began_s >= since_s]


def _switch(hosts: Sequence[_Host]) -> list[_Calls]:
    """Switch the log, and return the calls of one client for each host."""
    command = [sys.executable, *_CLI, "switch", RaisedFees.snapshot_format]
    with ExitStack() as stack:
        clients = [stack.enter_context(_paying([host])) for host in hosts]
        subprocess.run(
            [*command, "--target", hosts[0].address], stdout=subprocess.DEVNULL, check=True
        )

        _wait_until(lambda: all(host.has_common_state() for host in hosts), "the common state")
        time.sleep(_BETWEEN_HOSTS_S)
    return clients


def _check(hosts: Sequence[_Host], clients: Sequence[_Calls]) -> None:
    """Raise unless the hosts have one state with every acknowledged payment and its fee."""
    answers = [answer for calls in clients for answer in calls.answers]
    fees = {answer.number: answer.fee for answer in answers}
    assert len(fees) == len(answers), "a payment was lost, because its number was given again"

    in_order = [fees[number] for number in sorted(fees)]
    assert in_order == sorted(in_order), "the old rule has come back"
    assert in_order[-1] == NEW_FEE, "the new rule does not apply"

    states = set()
    for host in hosts:
        with connect(Fees, host.address) as client:
            states.add(client.query(b""))
    assert len(states) == 1, f"the hosts differ: {states}"

    payments, total = map(int, states.pop().split()[:2])
    assert payments >= max(fees), "the last payments were lost"

    # A call that has failed may still have been applied.
    unacknowledged = payments - len(fees)
    assert unacknowledged <= sum(len(calls.failures) for calls in clients), "a payment was repeated"
    assert 0 <= total - sum(in_order) <= unacknowledged * NEW_FEE, "other fees were acknowledged"


def _overlap_s(pauses: Sequence[_Pause]) -> float:
    """Return the longest time for which two pauses have overlapped."""
    overlaps_s = [earlier.ended_s - later.began_s for earlier, later in pairwise(sorted(pauses))]
    return max([0.0, *overlaps_s])


def _seconds(times_s: Sequence[float], digits: int = 2) -> str:
    return ", ".join(f"{time_s:.{digits}f} s" for time_s in times_s) or "none"


def _release_of(python: Path, root: Path) -> str:
    command = [str(python), "-c", "import dengine_sm; print(dengine_sm.__version__)"]
    return subprocess.check_output(command, cwd=root, text=True).strip()


def _measure(
    root: Path, log: str, size_mb: int, is_forkable: bool, old_python: Path | None
) -> None:
    old = ForkableFees if is_forkable else Fees
    new = ForkableRaisedFees if is_forkable else RaisedFees
    row = f"{size_mb:,} MB, {_LOG_NAMES[log]}" + (", forkable" if is_forkable else "")
    if old_python is not None:
        row += f", from {_release_of(old_python, root)}"

    new_python = Path(sys.executable)
    old_python = old_python or new_python
    with ExitStack() as stack:
        hosts = _start_hosts(stack, root, log, old, old_python)
        _fill(hosts[0], size_mb)
        with _paying(hosts) as restart:
            _roll(hosts, old, old_python)
        with _paying(hosts) as upgrade:
            _roll(hosts, new, new_python)
            switch_began_s = time.monotonic()
            at_switch = _switch(hosts)

        clients = [restart, upgrade, *at_switch]
        _check(hosts, clients)

    pauses = [pause for host in hosts for pause in host.pauses()]
    overlap_s = _overlap_s(pauses)
    gaps_s = [calls.longest_gap_s() for calls in at_switch]
    failed = sum(len(calls.failures) for calls in (upgrade, *at_switch))
    cells = {
        "Restart": f"{restart.longest_gap_s():.2f} s, {len(restart.failures)} failed",
        "Upgrade": f"{upgrade.longest_gap_s():.2f} s, {failed} failed",
        "Switch": f"{max(gaps_s):.2f} s",
        "Rebase": _seconds([one.duration_s for one in pauses if not one.is_adoption], digits=1),
        "`save`": _seconds(_saves_s(root, switch_began_s)),
        "Adoptions": _seconds([one.duration_s for one in pauses if one.is_adoption], digits=1),
        "Overlap": f"{overlap_s:.1f} s",
    }
    report("rolling", row, cells)

    acknowledged = sum(len(calls.answers) for calls in clients)
    print(f"  acknowledged: {acknowledged:,}, and none lost; the hosts have one state")
    print("  the longest gap of each host's client at the switch:", _seconds(gaps_s))
    for pause in sorted(pauses):
        kind = "an adoption" if pause.is_adoption else "a rebase"
        began_s = pause.began_s - min(pauses).began_s
        print(f"  {kind} from {began_s:.1f} s to {began_s + pause.duration_s:.1f} s")

    failures = {repr(error) for calls in clients for error in calls.failures}
    assert not failures, f"calls have failed: {failures}"
    assert overlap_s <= _ROUNDING_S, "two hosts have rebuilt their states at the same time"


def run(
    directory: Path,
    sizes_mb: Sequence[int] = SIZES_MB,
    logs: Sequence[str] = USUAL_LOGS,
    is_forkable: bool = False,
    old_python: Path | None = None,
) -> None:
    """Print a row for each size of the state, on each log."""
    directory.chmod(0o711)  # for root, PostgreSQL runs as another user
    for size_mb, log in product(sizes_mb, logs):
        with TemporaryDirectory(dir=directory) as root:
            _measure(Path(root), log, size_mb, is_forkable, old_python)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rolling", description=__doc__)
    add = parser.add_argument
    add("--mb", type=int, nargs="+", default=SIZES_MB, help="the state's sizes")
    add("--logs", nargs="+", choices=["peers", *LOGS], default=USUAL_LOGS)
    add("--forkable", action="store_true", help="save in a child process")
    add("--old-python", type=Path, metavar="PYTHON", help="of another checkout's .venv")
    with command_line(parser) as (scratch, options):
        # A resolved link would lead out of the Python's virtual environment.
        python = options.old_python and options.old_python.absolute()
        run(scratch, options.mb, options.logs, options.forkable, python)
