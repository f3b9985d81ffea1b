"""The rows of short processes: imports, the command line, scripts, connections and the kit."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from functools import partial

from benchmarks.costs import servers, states
from benchmarks.costs.bench import BACKENDS, Bench, Measure, Row
from benchmarks.costs.tools import in_sqlite

_SCRIPT = "a script with sqlite3"
_CLIENT_COMMANDS = {"get a": "get a", "put a 1": "put a 1", "status": "endpoint status"}
"""Our commands, and those of etcdctl."""
_KIT_SUBJECTS = {
    "wallet": ["wallet:Wallet", "--command", "5", "--query", "total"],
    "rocksdb": ["rocksdb"],
}


def _python(code: str) -> Measure:
    return lambda bench, size: bench.run(bench.python, "-c", code)


def _cli(words: str, bench: Bench, size: int) -> float:
    return bench.run(bench.cli, *words.split())


def _client_command(words: str, bench: Bench, size: int) -> float:
    with servers.new_node(bench) as server:
        return bench.run(bench.cli, *words.split(), "--target", server.address)


def _etcdctl(words: str, bench: Bench, size: int) -> float:
    with servers.new_etcd(bench) as server:
        return bench.run("etcdctl", "--endpoints", server.address, *words.split())


def _rows_without_state() -> Iterator[Row]:
    row = partial(Row, has_size=False)

    yield row("import the package", _python("import dengine_sm"), "Python's start", _python("pass"))
    yield row(
        "import Machine and connect",
        _python("from dengine_sm import Machine, command, connect"),
        "importing four dependencies",
        _python("import asyncio, attrs, cbor2, pluggy"),
    )

    for words in "--version", "--help", "check rocksdb", "backends":
        yield row(f"cli {words}", partial(_cli, words), "importing click", _python("import click"))

    for words, their_words in _CLIENT_COMMANDS.items():
        ours = partial(_client_command, words)
        theirs = partial(_etcdctl, their_words)
        yield row(f"cli {words}", ours, "etcdctl", theirs, needs=["etcd", "etcdctl"])


# Scripts


def _new_script(backend: str, bench: Bench, size: int) -> float:
    return bench.run_program("shop_job", "put", bench.new_path("shop"), backend)


def _new_sqlite_script(bench: Bench, size: int) -> float:
    return bench.run_program("sqlite_job", "put", bench.new_path("shop.db"))


def _script(job: str, backend: str, bench: Bench, size: int) -> float:
    data = bench.copy(states.shop(bench, size, backend))
    return bench.run_program("shop_job", job, data, backend)


def _script_after_kill(backend: str, bench: Bench, size: int) -> float:
    data = bench.copy(states.shop(bench, size, backend))
    bench.run(*bench.program("shop_job", "die", data, backend), exit_code=-signal.SIGKILL)
    return bench.run_program("shop_job", "put", data, backend)


def _script_beside_service(bench: Bench, size: int) -> float:
    data = bench.copy(states.shop(bench, size))
    words = bench.program("shop_job", "serve", data, "file")
    with bench.start(*words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as service:
        assert service.stdout is not None
        assert service.stdout.readline(), "the service has not started"
        return bench.run_program("shop_job", "call", data, "file")


def _further_connection(backend: str, bench: Bench, size: int) -> float:
    return bench.ask_program("connections", backend)


def _script_rows() -> Iterator[Row]:
    in_database = in_sqlite(states.shop_in_sqlite, "put")
    to_sqlite = partial(_further_connection, "sqlite3")

    for backend in BACKENDS:
        new = partial(_new_script, backend)
        yield Row(f"script, new state, {backend}", new, _SCRIPT, _new_sqlite_script, has_size=False)

        again = partial(_further_connection, backend)
        yield Row(f"connect again, {backend}", again, "sqlite3.connect", to_sqlite, has_size=False)

        scripts = {
            "one write": partial(_script, "put", backend),
            "after a kill": partial(_script_after_kill, backend),
            "read-only": partial(_script, "report", backend),
        }
        for name, script in scripts.items():
            yield Row(f"script, {name}, {backend}", script, _SCRIPT, in_database)

    yield Row("script, beside a service", _script_beside_service, _SCRIPT, in_database)


# The kit


def _kit(subject: list[str], bench: Bench, size: int) -> float:
    """Run the kit under `perf`, which also counts the forks that no process waits for."""
    counts = bench.new_path("counts.csv")
    perf = "perf", "stat", "--event", "task-clock", "--field-separator", ",", "--output", counts
    bench.run(*perf, bench.cli, "conformance", *subject, "--profile", "quick")

    milliseconds, *_ = counts.read_text().splitlines()[-1].split(",")
    return float(milliseconds) / 1000


def _one_test(bench: Bench, size: int) -> float:
    test = bench.new_path("test_nothing.py")
    test.write_text("def test_nothing(): pass")
    return bench.run(bench.python, "-m", "pytest", test)


def _kit_rows() -> Iterator[Row]:
    for name, subject in _KIT_SUBJECTS.items():
        if name in ("wallet", *BACKENDS):
            kit = partial(_kit, subject)
            peer = "pytest with one empty test"
            yield Row(f"kit, {name}", kit, peer, _one_test, has_size=False, needs=["perf"])


def rows() -> Iterator[Row]:
    yield from _rows_without_state()
    yield from _script_rows()
    yield from _kit_rows()
