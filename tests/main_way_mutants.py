"""Mutation testing of the files on the ways of a command, a start and a snapshot.

    python tests/main_way_mutants.py --draw 100 --seed 1 > first.txt
    python tests/main_way_mutants.py --draw 50 --seed 2 --without first.txt
    python tests/main_way_mutants.py --matching 'command_queue.py _measure'

CONTRIBUTING.md describes these ways. Each mutant changes one place in a copy of the checkout, and
runs the fast tests near its file up to the first failure. Many mutants change only a speed or the
timing of a message, so a survivor is a question for a reader, and does not fail the run.

A mutant's name is `FILE FUNCTION: CHANGE`. In a change, `without` leaves out a call, `never` makes
a condition false, `not` inverts an argument, and `LtE in a < b` puts `<=` in the place of `<`.
Each line of the output has an outcome, a name, a line number and the test that has failed:

    killed      a test has failed or hung; so all tests have to pass without a mutant
    survived    all nearby tests have passed
    unfinished  no test has failed within a minute; try fewer --jobs

After 90 minutes, the remaining mutants are only counted, as `untried`.
"""

import argparse
import ast
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from conformance.mutants import changes, functions

ROOT = Path(__file__).parents[1]
MUTANT_LIMIT_S = 60
TEST_LIMIT_S = 20
"""No fast test takes this long unless it hangs."""
DRAW_LIMIT_S = 90 * 60

NEARBY_TESTS = {
    "connect/calls overload connect/custom connect/serving connect/test_connect.py": """
        _base/concurrency/waiters.py
        _connect/calls/command_queue.py
        _connect/calls/command_socket.py
        _connect/calls/dispatcher.py
        _connect/calls/pace.py
        _connect/calls/sender.py
        _connect/calls/series.py
        _connect/calls/series_caller.py
        _connect/custom/call_server.py
        _connect/custom/sender.py
        _connect/application/call_server.py
        _connect/application/sender.py
    """,
    "connect": """
        _connect/connection.py
        _connect/custom_connection.py
        _connect/election/loop.py
        _connect/election/decisions.py
        _connect/opener.py
        _connect/primary/node_runner.py
        _connect/target.py
        _connect/application/connection.py
    """,
    "application/runtime overload application/tasks node": """
        application/_node_side/commit_loop.py
        application/_runtime/state.py
        node/_commands/committer.py
    """,
    "application/deploy connect/deploys": "application/_deploy/coordinator.py",
    "node adapters kv": """
        node/_applier.py
        node/_builder.py
        node/_commands/progress.py
        node/_commands/proposer.py
        node/_snapshots/retention.py
        node/_snapshots/schedule.py
        node/_snapshots/snapshotter.py
        node/_snapshots/trial_install.py
        node/_start/steps.py
        node/_state/checks.py
        node/_state/chunks.py
        node/_state/data_directory.py
        node/_state/machine_manager.py
        node/_state/rebuild.py
        node/_state/reuse.py
        node/_conversions.py
        node/_old_entries.py
        node/_upgrade.py
    """,
    "node/backup node/start": "node/_auto_restore.py",
    "adapters node": "_adapters/simple/runner.py _adapters/simple/thread.py",
    "plugins/loader": "plugins/_loader/load.py",
    "log node": "log/_embedded/writer.py log/_snapshot_exchange.py log/shared.py",
    "storage kv node/snapshots": """
        kv/_all_rows.py
        storage/_machine.py
        storage/_replacement.py
        storage/_snapshot_file.py
    """,
    "snapshots node/snapshots log": """
        snapshots/_archive.py
        snapshots/_crc.py
        snapshots/_store.py
    """,
}
"""The files in `dengine_sm/`, by the paths in `tests/` that have their nearby tests."""


class Mutant(NamedTuple):
    name: str
    file: str
    tests: list[str]
    tree: ast.Module
    node: ast.AST
    field: str
    value: object


def mutants_of(file, tests):
    """Yield the mutants of a file; their names do not depend on line numbers."""
    tree = ast.parse((ROOT / "dengine_sm" / file).read_text())
    # An inner function comes later than its outer one, and so claims its own nodes.
    owners = {node: function.name for function in functions(tree) for node in ast.walk(function)}

    seen = Counter()
    for node, owner in owners.items():
        for field, value, text in changes(node):
            name = f"{file} {owner}: {text}"
            seen[name] += 1
            if seen[name] > 1:
                name += f" #{seen[name]}"
            yield Mutant(name, file, tests, tree, node, field, value)


def all_mutants():
    for paths, files in NEARBY_TESTS.items():
        tests = [f"tests/{path}" for path in paths.split()]
        for file in files.split():
            yield from mutants_of(file, tests)


def source_of(mutant):
    original = getattr(mutant.node, mutant.field)
    setattr(mutant.node, mutant.field, mutant.value)
    source = ast.unparse(mutant.tree)
    setattr(mutant.node, mutant.field, original)
    return source


def outcome_of(mutant, source):
    """Return `killed`, `survived` or `unfinished`, and the test that has failed, if any."""
    scratch = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as temporary:
        checkout = Path(temporary, "checkout")
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "build", "target"))
        (checkout / "dengine_sm" / mutant.file).write_text(source)

        report = Path(temporary, "report.txt")
        status = run_tests(mutant.tests, checkout, report)
        failures = re.findall(r"^(?:FAILED|ERROR) (\S+)", report.read_text(errors="replace"), re.M)

    if failures:
        return "killed", failures[0]
    if status is None:
        return "unfinished", ""
    if status == 0:
        return "survived", ""
    return "killed", f"exit status {status}"


def run_tests(tests, checkout, report):
    """Return the exit status of pytest, or None if the time of a mutant has run out."""
    # A mutant may write or delete files in the wrong place, so it gets a home of its own.
    home = str(checkout.parent)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
    environment |= {"HOME": home, "TMPDIR": home, "PYTHONPATH": str(checkout)}

    command = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=no", "-m", "not slow"]
    command += [f"--timeout={TEST_LIMIT_S}", *tests]
    with report.open("w") as output:
        process = subprocess.Popen(
            command,
            cwd=checkout,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    try:
        return process.wait(MUTANT_LIMIT_S)
    except subprocess.TimeoutExpired:
        return None
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # also what the tests have started
        process.wait()


def positive(text):
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a whole number above 0, observed {text!r}")
    return int(text)


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--draw", type=positive, default=100, help="the most mutants to try (default: 100)")
    add("--seed", type=int, default=1, help="decides which mutants are drawn (default: 1)")
    add("--matching", default="", metavar="TEXT", help="draw from the names that contain this text")
    add("--without", type=Path, metavar="FILE", help="leave out the mutants of this earlier output")
    add("--jobs", type=positive, default=os.cpu_count(), help="mutants at once (default: all CPUs)")

    arguments = parser.parse_args()
    if arguments.without and (arguments.without.is_dir() or not arguments.without.exists()):
        parser.error(f"argument --without: there is no file {arguments.without}")
    return arguments


def draw(arguments):
    earlier_names = set()
    if arguments.without:
        rows = [line.split("\t") for line in arguments.without.read_text().splitlines()]
        earlier_names = {row[1] for row in rows if len(row) > 1}

    candidates = [
        mutant
        for mutant in all_mutants()
        if arguments.matching in mutant.name and mutant.name not in earlier_names
    ]
    count = min(arguments.draw, len(candidates))
    print(f"{count} of {len(candidates)} mutants", flush=True)
    return random.Random(arguments.seed).sample(candidates, count)


def main():
    arguments = parse_arguments()
    mutants = draw(arguments)
    if not mutants:
        sys.exit(
            f"no mutant is left whose name contains {arguments.matching!r}. A name begins like "
            "'plugins/_loader/load.py given_machine:', and NEARBY_TESTS lists the files."
        )

    sources = [source_of(mutant) for mutant in mutants]
    deadline_s = time.monotonic() + DRAW_LIMIT_S

    def try_mutant(mutant, source):
        if time.monotonic() > deadline_s:
            return "untried"

        outcome, failed_test = outcome_of(mutant, source)
        print(f"{outcome}\t{mutant.name}\tline {mutant.node.lineno}\t{failed_test}", flush=True)
        return outcome

    with ThreadPoolExecutor(arguments.jobs) as pool:
        outcomes = Counter(pool.map(try_mutant, mutants, sources))
    print(", ".join(f"{count} {outcome}" for outcome, count in outcomes.items()))


if __name__ == "__main__":
    main()
