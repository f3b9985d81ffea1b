"""The command line skips the garbage collections at exit only if it has loaded no user's code."""

import subprocess
import sys

import pytest
from support.toy_plugins import install

SCRIPT = "from dengine_sm.cli._script import main; main()"
# Its class keeps this module's variables in a cycle, so only a collection finalizes the buffer.
AUDIT = """
import os

class Buffer(list):
    descriptor = os.open("audit.txt", os.O_WRONLY | os.O_CREAT)

    def __del__(self, write=os.write):
        write(self.descriptor, b"".join(self))

BUFFER = Buffer()
"""
NOTES = "from audit import BUFFER\nBUFFER.append(b'loaded')\n"
MACHINE = """
from dengine_sm import Machine

class Counter(Machine):
    total: int = 0
"""


def run(directory, code, *words):
    command = [sys.executable, "-c", code, *words]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
@pytest.mark.full_exit
@pytest.mark.parametrize("words", [["check", "counter:Counter"], ["backends"]])
def test_the_objects_of_a_machine_or_a_plugin_are_finalized(tmp_path, words):
    (tmp_path / "audit.py").write_text(AUDIT)
    (tmp_path / "counter.py").write_text(NOTES + MACHINE)
    if words == ["backends"]:
        install(tmp_path, "toy", imports=NOTES)

    run(tmp_path, SCRIPT, *words)

    assert (tmp_path / "audit.txt").read_text() == "loaded"


def test_any_other_command_skips_the_collections(tmp_path):
    code = "import atexit, gc; atexit.register(lambda: print(gc.get_freeze_count() > 0))\n"

    assert run(tmp_path, code + SCRIPT, "--help").endswith("True\n")
