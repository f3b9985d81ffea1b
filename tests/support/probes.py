"""Runs the installed `dengine-sm` as a probe, and counts what it imports."""

import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

HEAVY = {"asyncio", "attrs", "click", "cryptography", "google", "inspect", "ssl"}
MOST_OWN_MODULES = 20


class Probe(NamedTuple):
    output: str
    exit_code: int
    is_cheap: bool


def probe(*words, **options):
    program = Path(sys.executable).with_name("dengine-sm")
    command = [sys.executable, "-X", "importtime", program, *words]
    done = subprocess.run(command, capture_output=True, text=True, **options)

    modules = re.findall(r"(?m)^import time:.*\| +(\S+)$", done.stderr)
    own = [one for one in modules if one.startswith("dengine_sm")]
    is_cheap = HEAVY.isdisjoint(modules) and 0 < len(own) <= MOST_OWN_MODULES
    return Probe(done.stdout, done.returncode, is_cheap)
