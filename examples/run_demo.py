"""`make run`: choose a plugin by name, test it, and load a real history through a kill.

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
def node(config: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node, and make it the one that the other commands talk to."""
    arguments = command("run", "--config", config, "--listen", "127.0.0.1:0", "--json")
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            if not line:
                sys.exit("the node did not start")
            ready = json.loads(line)
            os.environ["DENGINE_SM_TARGET"] = ready["listen"]
            console.print(f"   ready on {ready['backend']}, at entry {ready['last_applied']}")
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


def find_backend(name: str | None) -> str:
    """Show the plugin that registers a backend; by default RocksDB, if it is installed."""
    console.print("[bold]Install a plugin[/]")
    installed = {
        row["name"]: row["distribution"]
        for row in map(json.loads, call("backends", "--json"))
        if row["setting"] == "state_machine.backend"
    }
    if name is None:
        name = next(one for one in ("rocksdb", "sqlite", "file") if one in installed)
        if name != "rocksdb":
            console.print(f"   rocksdb is not installed (see docs/index.md); using {name}")
    if name not in installed:
        sys.exit(f"no backend named {name!r}; installed: {', '.join(installed)}")
    console.print(f"   {installed[name]} is installed, and has the entry point {name!r}")
    folder = f"./plugins/dengine-sm-{name}"
    if (DATA.parents[1] / folder).is_dir():
        console.print(f"   in another environment: pip install . {folder}")
    return name


def configure(directory: Path, backend: str) -> Path:
    """Write the node's configuration file, and show it."""
    console.print("\n[bold]Name it in a configuration file[/]")
    config = directory / "node.toml"
    data_dir = json.dumps(str(directory / "data"), ensure_ascii=False)  # also a TOML string
    config.write_text(f'node.data_dir = {data_dir}\nstate_machine.backend = "{backend}"\n')
    console.print(f"[dim]$ cat {config}[/]\n{config.read_text()}")
    return config


def run_kit(backend: str) -> None:
    """End the demonstration unless the backend keeps the contract."""
    console.print("[bold]Run the conformance kit[/]")
    if subprocess.call(
        command("conformance", backend, "--profile", "quick", "--", "-q", "--no-header")
    ):
        sys.exit(f"the backend {backend!r} did not pass the kit")


def demonstrate(config: Path) -> None:
    """Load, kill, start again, go on, stop."""
    console.print("\n[bold]Start the node, and load the history[/]")
    with node(config) as process:
        load_to(CHECKPOINTS[3])
        console.print("\n[bold]Kill the node while it is written to[/]")
        acknowledged = kill_during_load(process)

    console.print("\n[bold]Start it again, on the same directory[/]")
    with node(config) as process:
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
    parser.add_argument("--backend", help="an installed backend (default: rocksdb, or else sqlite)")
    chosen = parser.parse_args().backend
    # Settings of the user's own node are not for this one.
    for name in [name for name in os.environ if name.startswith("DENGINE_SM_")]:
        del os.environ[name]
    began_s = time.monotonic()
    backend = find_backend(chosen)
    with tempfile.TemporaryDirectory(prefix="dengine-demo-") as directory:
        config = configure(Path(directory), backend)
        run_kit(backend)
        demonstrate(config)
    duration_s = time.monotonic() - began_s
    console.print(f"\n{sum(checks)} of {len(checks)} checks passed, in {duration_s:.0f} s")
    console.print("Next: [bold].venv/bin/dengine-sm --help[/], and docs/applications/tutorial.md")
    return 0 if all(checks) else 1


if __name__ == "__main__":
    sys.exit(main())
