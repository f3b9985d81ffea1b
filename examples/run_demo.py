"""`make run`: load a real history, kill the node half-way, go on, and check the result.

The history is that of a public git repository: every change of a file is a put or a delete. The
oracle says what `git ls-tree` showed at some of its commits; it does not come from this project.
Everything here goes through the `dengine-sm` command, as a user would do it.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

from rich.console import Console

DATA = Path(__file__).resolve().parent / "data"
HISTORY = os.path.relpath(DATA / "raft-history.ndjson.gz")
CHECKPOINTS = json.loads((DATA / "raft-history.oracle.json").read_text())["checkpoints"]
LAST_LINE = CHECKPOINTS[-1]["after_line"]

console = Console(highlight=False, soft_wrap=True)
checks: list[bool] = []


def check(what: str, expected: object, observed: object) -> None:
    """Compare, and print the result."""
    checks.append(expected == observed)
    if checks[-1]:
        found = "" if observed is True else f": {observed}"
        console.print(f"   [green]ok[/]    {what}{found}")
    else:
        console.print(f"   [bold red]WRONG[/] {what}: expected {expected}, observed {observed}")


def command(*arguments: object) -> list[str]:
    """Return a command, and show it as a user would type it."""
    words = [str(argument) for argument in arguments]
    console.print(f"[dim]$ dengine-sm {shlex.join(words)}[/]")
    return [sys.executable, "-Pm", "dengine_sm.cli", *words]


def call(*arguments: object) -> list[str]:
    """Run a command to its end, and return the lines that it printed."""
    done = subprocess.run(command(*arguments), stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.splitlines()


@contextmanager
def node(data_dir: Path, backend: str, listen: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node, and make it the one that the other commands talk to."""
    arguments = ["--data-dir", data_dir, "--backend", backend, "--listen", listen, "--json"]
    with subprocess.Popen(command("run", *arguments), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            if not line:
                sys.exit("the node did not start")
            ready = json.loads(line)
            os.environ["DENGINE_SM_TARGET"] = ready["listen"]
            console.print(f"   ready, with {ready['last_applied']} entries applied")
            yield process
        finally:
            process.kill()


def digest(lines: Iterable[str]) -> str:
    """Apply lines to a dict, and return its size and checksum, as the oracle has them."""
    state: dict[bytes, bytes] = {}
    for line in map(json.loads, lines):
        state.pop(line["key"].encode(), None)
        if line["op"] == "put":
            state[line["key"].encode()] = line["value"].encode()
    text = b"".join(b"%s\t%s\n" % row for row in sorted(state.items()))
    return f"{len(state)} keys, sha256 {hashlib.sha256(text).hexdigest():.12}"


def load_to(checkpoint: dict[str, Any]) -> None:
    """Load up to a checkpoint of the oracle, and compare what the node holds then."""
    call("load", HISTORY, "--until-line", checkpoint["after_line"])
    expected = f"{checkpoint['entries']} keys, sha256 {checkpoint['sha256']:.12}"
    check(f"as git at commit {checkpoint['commit']:.8}", expected, digest(call("dump")))


def kill_during_load(process: subprocess.Popen[bytes]) -> int:
    """Kill the node between two batches or within one; return the lines acknowledged."""
    arguments = command("load", HISTORY, "--batch", 20, "--json")
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as loading:
        assert loading.stdout is not None
        for event in map(json.loads, loading.stdout):
            acknowledged: int = event["lines"]
            if acknowledged > LAST_LINE // 2:
                process.kill()
    check("load says that it was interrupted", True, loading.returncode in (5, 6))
    console.print(f"   {acknowledged} of {LAST_LINE} lines were acknowledged")
    return acknowledged


def demonstrate(data_dir: Path, backend: str) -> None:
    """Load, kill, start again, go on, stop."""
    with node(data_dir, backend, "127.0.0.1:0") as process:
        load_to(CHECKPOINTS[3])
        console.print("\n[bold]Kill the node while it is written to[/]")
        acknowledged = kill_during_load(process)

    console.print("\n[bold]Start it again, on the same directory[/]")
    with node(data_dir, backend, "127.0.0.1:0") as process:
        [bookmark] = call("scan", "dengine-sm/load/", "--json")
        kept, _ = json.loads(json.loads(bookmark)["value"])
        check(f"at least {acknowledged} lines are there", True, kept >= acknowledged)
        with gzip.open(HISTORY, "rt") as lines:
            expected = digest(islice(lines, kept))
        check(f"the state is that after line {kept}", expected, digest(call("dump")))

        console.print("\n[bold]Go on where it stopped[/]")
        load_to(CHECKPOINTS[-1])
        call("snapshot")
        process.terminate()
        check("exit code after SIGTERM", 0, process.wait())


def main() -> int:
    """Run the demonstration; 0 if everything was as it should be."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backend", default="file", help="an installed backend (default: file)")
    backend = parser.parse_args().backend
    # Settings of the user's own node are not for this one.
    for name in [name for name in os.environ if name.startswith("DENGINE_SM_")]:
        del os.environ[name]
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="dengine-demo-") as directory:
        demonstrate(Path(directory) / "data", backend)
    duration_s = time.monotonic() - began_s
    console.print(f"\n{sum(checks)} of {len(checks)} checks passed, in {duration_s:.0f} s")
    console.print("Next: [bold].venv/bin/dengine-sm --help[/], and docs/tutorial.md")
    return 0 if all(checks) else 1


if __name__ == "__main__":
    sys.exit(main())
