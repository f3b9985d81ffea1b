"""Runs a `Machine` of constant live size for a long time, and shows what grows.

The service writes with and without idempotency keys, sets and cancels timers, runs tasks, queries
and watches, while a client keeps connecting. A directory has two workers. A shared log has three
hosts, on `sqlite`, `rocksdb` and `lmdb`. At the default rate, the retentions and caches of
`soak_limits.py` are full within ten minutes, so compare the last third with the second.

The exit status is 1 if an acknowledged command is lost or doubled, or a job or a watch is stuck.
Needs Linux, the plugins, and the programs of the log's servers.
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

import psutil

from benchmarks.measure import command_line, process
from benchmarks.soak_limits import BACKENDS, node_config
from benchmarks.soak_machine import ORDERS, Tally
from benchmarks.soak_servers import SHARED_LOGS
from benchmarks.soak_usage import Folder, Process, Samples
from benchmarks.soak_workers import Progress, Request, serve, visit
from dengine_sm.errors import ConfigError

_EXAMPLES = """\
examples:
  python -m benchmarks.soak peers                          30 minutes on three peers
  python -m benchmarks.soak postgres --json > soak.json    with every sample
  python -m benchmarks.soak --backend rocksdb              on a directory
  python -m benchmarks.soak etcd --minutes 1 --rate 50     a quick trial
"""
_HOST_BACKENDS = "sqlite", "rocksdb", "lmdb"
_SAMPLE_S = 5.0
_PROGRESS_S = 60.0
_ANSWER_S = 120.0
_SETTLE_S = 60.0
_ENOUGH_SHARE = 0.8


@dataclass(frozen=True)
class Plan:
    log: str = "directory"
    backend: str = "sqlite"
    minutes: float = 30.0
    rate: float = 20.0
    full_caches: bool = False


@dataclass(frozen=True)
class _Report:
    orders: int
    rate: float
    resent: int
    cores: float
    problems: list[str]


@dataclass
class _Subjects:
    """All that the soak has started, by the names in its report."""

    pipes: dict[str, Pipe] = field(default_factory=dict)
    servers: dict[str, Process] = field(default_factory=dict)
    folders: dict[str, Folder] = field(default_factory=dict)

    def ask(self, request: Request) -> dict[str, Progress]:
        """Send a request to the workers and the client, and return their answers."""
        answers = {}
        for name, pipe in self.pipes.items():
            try:
                pipe.send(request)
                if not pipe.poll(_ANSWER_S):
                    raise SystemExit(f"{name} has not answered for {_ANSWER_S:g} s")
                answers[name] = pipe.recv()
            except (EOFError, ConnectionError) as exc:
                raise SystemExit(f"{name} has ended") from exc

            if answers[name].failure:
                raise SystemExit(f"{name} has failed: {answers[name].failure}")
        return answers


def _start_on_directory(stack: ExitStack, root: Path, plan: Plan) -> _Subjects:
    data = root / "data"
    cache = root / "cache"
    subjects = _Subjects(folders={"directory": Folder(data)})

    for name in "primary worker", "second worker":
        config = node_config(name, data, plan.backend, plan.full_caches)
        worker = process(cache, serve, name, plan.full_caches, config, plan.rate / 2)
        subjects.pipes[name] = stack.enter_context(worker)

    client = process(cache, visit, "client", plan.full_caches, data)
    subjects.pipes["client"] = stack.enter_context(client)
    return subjects


def _start_on_shared_log(stack: ExitStack, root: Path, plan: Plan) -> _Subjects:
    root.chmod(0o711)  # under root, PostgreSQL runs as another user
    (root / "servers").mkdir()
    servers = SHARED_LOGS[plan.log](stack, root / "servers")
    subjects = _Subjects(servers=servers.processes)

    rate = plan.rate / len(_HOST_BACKENDS)
    for backend, url in zip(_HOST_BACKENDS, servers.host_urls, strict=True):
        name = f"host on {backend}"
        config = node_config(backend, url, backend, plan.full_caches)
        host = process(root / backend, serve, name, plan.full_caches, config, rate)
        subjects.pipes[name] = stack.enter_context(host)
        subjects.folders[name] = Folder(root / backend)

    client = process(root / "client", visit, "client", plan.full_caches, servers.client_url)
    subjects.pipes["client"] = stack.enter_context(client)
    subjects.folders["client"] = Folder(root / "client")
    subjects.folders |= servers.folders
    return subjects


@contextmanager
def _started(root: Path, plan: Plan) -> Iterator[_Subjects]:
    """Start all processes. After the block, none of them writes to the directory any more."""
    start = _start_on_directory if plan.log == "directory" else _start_on_shared_log
    indirect: list[psutil.Process] = []

    try:
        with ExitStack() as stack:
            try:
                yield start(stack, root, plan)
            finally:
                for child in psutil.Process().children():
                    with suppress(psutil.NoSuchProcess):
                        indirect += child.children(recursive=True)
    finally:
        psutil.wait_procs(indirect, timeout=5)  # a member ends a moment after its keeper


def _sample(subjects: _Subjects, plan: Plan) -> Samples:
    """Start the load, and measure all subjects at equal intervals until the time is over."""
    workers = {name: Process(progress.pid) for name, progress in subjects.ask("start").items()}
    measured = [*workers.items(), *subjects.servers.items(), *subjects.folders.items()]
    for _, subject in measured:
        subject.usage()  # the CPU time of the start does not count

    samples = Samples()
    total_s = plan.minutes * 60
    count = 3 * math.ceil(total_s / _SAMPLE_S / 3)
    began_s = time.monotonic()
    next_line_s = 0.0

    for number in range(1, count + 1):
        due_s = total_s * number / count
        time.sleep(max(0.0, began_s + due_s - time.monotonic()))

        answers = subjects.ask("progress")
        for name, progress in answers.items():
            samples.add(name, {"python_blocks_k": progress.python_blocks / 1000})
        for name, subject in measured:
            samples.add(name, subject.usage())

        if due_s >= next_line_s:
            next_line_s += _PROGRESS_S
            memory = ", ".join(
                f"{name} {samples.series['memory_mib'][name][-1]:.1f}" for name in answers
            )
            done = f"{due_s / 60:.1f} of {plan.minutes:g} min, {_acknowledged(answers):,} orders"
            print(f"{done}; private MiB: {memory}", file=sys.stderr)

    return samples


def _acknowledged(answers: Mapping[str, Progress]) -> int:
    return sum(progress.acknowledged for progress in answers.values())


def problems_in(answers: Mapping[str, Progress]) -> Iterator[str]:
    """Compare the state that each process reads with what all writers were told."""
    for reader, seen in answers.items():
        ledger = seen.ledger
        assert ledger is not None

        for writer, sent in answers.items():
            tally = ledger.tallies.get(writer, Tally())
            if tally.applied != sent.acknowledged:
                counts = f"{tally.applied} commands of {writer}, expected {sent.acknowledged}"
                yield f"{reader} reads {counts}"
            if tally.repeated > sent.resent:
                counts = f"{tally.repeated} repetitions of {writer}, which resent {sent.resent}"
                yield f"{reader} reads {counts}"

        if ledger.orders != ORDERS:
            yield f"{reader} reads {ledger.orders} orders, expected {ORDERS}"
        if ledger.open_jobs:
            yield f"{reader} reads {ledger.open_jobs} timers and tasks that have not run"
        if seen.watched_receipts not in (None, ledger.receipts):
            yield f"the watch of {reader} is at {seen.watched_receipts}, expected {ledger.receipts}"


def _lasting_problems(subjects: _Subjects) -> list[str]:
    """Return the problems that remain after the last jobs and watches have had their time."""
    deadline_s = time.monotonic() + _SETTLE_S
    while True:
        problems = [*problems_in(subjects.ask("ledger"))]
        if not problems or time.monotonic() > deadline_s:
            return problems
        time.sleep(0.5)


def _print_text(report: _Report, samples: Samples) -> None:
    print(*samples.tables(), sep="\n")
    print(
        f"{report.orders:,} orders, {report.rate:g} a second, {report.resent} sent again; "
        f"all processes used {report.cores:g} cores."
    )
    if not report.problems:
        print("No acknowledged command was lost or doubled.")


def _print_json(report: _Report, samples: Samples, plan: Plan) -> None:
    asked = asdict(plan)
    if plan.log != "directory":
        del asked["backend"]

    figures = {"thirds": samples.thirds(), "samples": samples.series}
    print(json.dumps({"plan": asked, **asdict(report), **figures}))


def run(directory: Path, plan: Plan | None = None, as_json: bool = False) -> None:
    """Run a soak in an empty directory, and print its report."""
    plan = plan or Plan()

    with _started(directory, plan) as subjects:
        began_s = time.monotonic()
        samples = _sample(subjects, plan)
        answers = subjects.ask("stop")
        took_s = time.monotonic() - began_s

        report = _Report(
            orders=_acknowledged(answers),
            rate=round(_acknowledged(answers) / took_s, 1),
            resent=sum(progress.resent for progress in answers.values()),
            cores=round(samples.cores(), 2),
            problems=_lasting_problems(subjects),
        )

        # The report comes before the processes stop, so that a stuck one cannot cost the figures.
        if as_json:
            _print_json(report, samples, plan)
        else:
            _print_text(report, samples)
        sys.stdout.flush()

    if report.rate < _ENOUGH_SHARE * plan.rate:
        rates = f"{report.rate:g} of {plan.rate:g} orders a second"
        print(f"the writers reached only {rates}, so the caches filled later", file=sys.stderr)
    if report.problems:
        raise SystemExit("\n  - ".join(["the final check has failed:", *report.problems]))


def _positive(text: str) -> float:
    with suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected a positive number, observed {text!r}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.soak",
        description=__doc__,
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    logs = ["directory", *SHARED_LOGS]

    add("log", nargs="?", choices=logs, default=Plan.log, help="default: %(default)s")
    add("--backend", choices=BACKENDS, help=f"of a directory; default: {Plan.backend}")
    add("--minutes", type=_positive, default=Plan.minutes, help="default: %(default)g")
    add("--rate", type=_positive, default=Plan.rate, help="orders a second; default: %(default)g")
    add("--full-caches", action="store_true", help="leave the nodes' caches at their usual sizes")
    add("--json", action="store_true", help="print the report as JSON, with every sample")
    return parser


def main() -> None:
    """Run the soak that the command line describes."""
    parser = _parser()
    for number in signal.SIGINT, signal.SIGTERM:  # a shell's background job would ignore SIGINT
        signal.signal(number, signal.default_int_handler)

    try:
        with command_line(parser) as (scratch, asked):
            if asked.backend and asked.log != "directory":
                parser.error(f"--backend is for a directory; {asked.log} has one host on each")

            backend = asked.backend or Plan.backend
            plan = Plan(asked.log, backend, asked.minutes, asked.rate, asked.full_caches)
            run(scratch, plan, asked.json)
    except ConfigError as exc:
        sys.exit(str(exc))
    except KeyboardInterrupt:
        print("interrupted; the processes and files are gone", file=sys.stderr)
        sys.exit(130)


if __name__ == "__main__":
    main()
