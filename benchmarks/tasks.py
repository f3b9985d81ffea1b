"""The task runner: its rate beside DBOS and procrastinate, and how it handles a large backlog.

    python -m benchmarks.tasks [--parts empty slow backlog] [--peers DBOS procrastinate]

The parts `empty` and `slow` use one PostgreSQL server, which syncs each commit. Each runner has one
process and a database of its own. A round stores its tasks first, and lasts from the start of the
first task until the database has recorded the end of the last. `tasks_runners.py` has the settings.

The part `backlog` uses a directory, and needs neither PostgreSQL nor a peer.

DBOS polls every 10 ms instead of every second, and procrastinate has a thread for each running
`def` task.
"""

from __future__ import annotations

import argparse
import statistics
import uuid
from contextlib import ExitStack
from importlib.metadata import version
from importlib.util import find_spec
from itertools import product
from pathlib import Path

from dengine_sm_postgres._local import LocalServer

from benchmarks import tasks_backlog
from benchmarks.measure import ask, command_line, print_ratio, processes
from benchmarks.servers import PORT
from benchmarks.tasks_runners import SHARED_SLOTS, Workload, serve

_PARTS, _KINDS, _PEERS = ["empty", "slow", "backlog"], ["def", "async"], ["DBOS", "procrastinate"]
_SLOW_S, _SLOW_SLOTS = 0.2, 200


def _new_database(server: LocalServer) -> str:
    server.sql(f"CREATE DATABASE {(name := f'tasks_{uuid.uuid4().hex}')}")
    return server.dsn().removesuffix("postgres") + name


def _compare(root: Path, server: LocalServer, work: Workload, options: argparse.Namespace) -> None:
    names = ["ours", *options.peers]
    counts = dict.fromkeys(names, options.tasks)
    if not work.duration_s:  # These sizes give rounds of a similar length.
        counts = dict.fromkeys(names, (options.tasks + 1) // 2) | {"ours": 10 * options.tasks}
    rates: dict[str, list[float]] = {name: [] for name in names}
    with processes(
        (root / "cache", serve, one, _new_database(server), work) for one in names
    ) as pipes:
        ask(pipes, [min(options.tasks, _SLOW_SLOTS)] * len(pipes))  # This is the warm-up.
        turns = [*zip(names, pipes, strict=True)]
        for _ in range(options.rounds):
            for name, pipe in turns:
                rates[name].append(ask([pipe], [counts[name]]))
            turns.append(turns.pop(0))
    title = f"tasks, {1000 * work.duration_s:.0f} ms, {'async def' if work.is_async else 'def'}"
    for peer in options.peers:
        pairs = [*zip(rates["ours"], rates[peer], strict=True)]
        print_ratio(f"{title}: {peer}", pairs, f"{peer} {version(peer)}")
    if not options.peers:
        print(f"{title:44} {statistics.median(rates['ours']):12,.0f}/s", flush=True)


def _rates(root: Path, parts: list[str], options: argparse.Namespace) -> None:
    if missing := [one for one in options.peers if not find_spec(one.lower())]:
        raise SystemExit(f"{missing[0]} is not installed; install the extra `bench`")
    root.chmod(0o711)  # For root, the server runs as another user.
    with ExitStack() as stack:
        server = LocalServer(root / "postgres", options.port)
        server.create()
        stack.callback(server.stop)
        server.start()
        for part, kind in product(parts, options.kinds):
            duration_s, slots = (_SLOW_S, _SLOW_SLOTS) if part == "slow" else (0, SHARED_SLOTS)
            work = Workload(duration_s, kind == "async", options.concurrency or slots)
            _compare(root, server, work, options)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tasks", description=__doc__)
    add = parser.add_argument
    add("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    add("--kinds", nargs="+", choices=_KINDS, default=_KINDS)
    add("--peers", nargs="*", choices=_PEERS, default=_PEERS, help="without any, print our rates")
    add("--rounds", type=int, default=3, help="default: %(default)s")
    add("--tasks", type=int, default=800, help="the slow tasks of a round; default: %(default)s")
    add("--concurrency", type=int, help="default: 16 empty tasks, or 200 slow ones")
    add(
        "--backlogs", type=int, nargs="+", default=[100_000, 1_000_000], help="default: %(default)s"
    )
    add("--patience", type=float, default=60, help="the seconds to wait for an urgent task")
    add("--port", type=int, default=PORT + 90, help="PostgreSQL's port; default: %(default)s")
    return parser


def run(root: Path, options: argparse.Namespace | None = None) -> None:
    """Print the figures of the selected parts, or of all."""
    options = options or _parser().parse_args([])
    if parts := [one for one in options.parts if one != "backlog"]:
        _rates(root, parts, options)
    if "backlog" in options.parts:
        tasks_backlog.measure(root, "file", min(options.backlogs), options.patience)
        for size in options.backlogs:
            tasks_backlog.measure(root, "sqlite", size, options.patience)


if __name__ == "__main__":
    with command_line(_parser()) as arguments:
        run(*arguments)
