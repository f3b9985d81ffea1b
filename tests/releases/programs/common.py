"""Runs `dengine-sm` for the programs of the releases."""

import contextlib
import json
import os
import select
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.effort import EFFORT

DENGINE_SM = [sys.executable, "-m", "dengine_sm.cli"]
LIMIT_S = 120


def last_line(text):
    return (text.strip().splitlines() or ["no message"])[-1][:300]


def cli(*arguments, code=0):
    """Return what a command of `dengine-sm` prints.

    Starting a process costs more than most commands, so by default they run in this one. The thread
    is for callers that have a running event loop. `mirror` handles signals, which a thread cannot.
    """
    if EFFORT > 1 or arguments[0] in ("conformance", "mirror"):
        command = [*DENGINE_SM, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
        observed = done.returncode
    else:
        from support.cli import cli as in_this_process

        with ThreadPoolExecutor(1) as thread:
            done = thread.submit(in_this_process, *arguments, code=None).result()
        observed = done.exit_code
    assert observed == code, f"{arguments[0]}: {observed}, {last_line(done.stderr)}"
    return done.stdout


def install(name, file):
    """Make a program a plugin with an entry point, for this process and its children."""
    info = Path(f"site/{Path(file).stem}-1.dist-info").resolve()
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {Path(file).stem}\nVersion: 1\n")
    (info / "entry_points.txt").write_text(f"[dengine_sm]\n{name} = {Path(file).stem}\n")
    shutil.copy(file, info.parent)
    sys.path.append(str(info.parent))
    os.environ["PYTHONPATH"] += f"{os.pathsep}{info.parent}"


@contextlib.contextmanager
def served(*arguments):
    """Yield the address of `dengine-sm run` on a free port."""
    command = [*DENGINE_SM, "run", "--listen", "127.0.0.1:0", "--json", *arguments]
    with (
        Path("node.log").open("w") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as node,
    ):
        try:
            assert select.select([node.stdout], [], [], LIMIT_S)[0], "run: not ready in time"
            line = node.stdout.readline()
            assert line, f"run: {node.wait()}, {last_line(Path('node.log').read_text())}"
            yield json.loads(line)["listen"]
        finally:
            node.kill()
