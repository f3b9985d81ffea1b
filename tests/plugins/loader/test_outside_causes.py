"""The loader names a cause outside the plugin: a fork, or a Python that has no binding."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from dengine_sm import Backend
from dengine_sm._base import installation
from dengine_sm.plugins._loader.discovery import _not_found

FORKS_AFTER_A_WRITE = """
import os
from concurrent.futures import ThreadPoolExecutor

from dengine_sm.kv import KeyValueStateMachine, MemoryEngine

pool = ThreadPoolExecutor(1)

class Pooled(MemoryEngine):
    def write(self, rows):
        pool.submit(super().write, rows).result()

pool.submit(int).result()

if child := os.fork():
    os.waitpid(child, 0)
else:
    from dengine_sm import NodeBuilder, PluginError
    from dengine_sm.plugins._loader import trial_run

    trial_run._TIMEOUT_S = 0.05
    try:
        NodeBuilder().state_machine(lambda path: KeyValueStateMachine(path, Pooled(path))).build()
    except PluginError as error:
        print(error, flush=True)
    os._exit(0)
"""


@pytest.mark.slow
def test_a_hang_in_a_forked_child_names_the_fork(tmp_path):
    command = [sys.executable, "-c", FORKS_AFTER_A_WRITE]

    output = subprocess.check_output(command, cwd=tmp_path, text=True)

    assert "still busy" in output
    assert "this process was forked" in output


@pytest.mark.parametrize(
    ("name", "version", "flags", "expected"),
    [
        ("rocksdb", (3, 15), "", "no wheel for Python 3.15"),
        ("rocksdb", (3, 14), "t", "no wheel for free-threaded Python"),
        ("rocksdb", (3, 14), "", ". Install it with: pip install"),
        ("sqlite", (3, 15), "t", ". Install it with: pip install"),
    ],
)
def test_a_missing_plugin_is_told_if_this_python_has_no_binding(
    name, version, flags, expected, monkeypatch
):
    python = SimpleNamespace(**vars(sys) | {"version_info": version, "abiflags": flags})
    monkeypatch.setattr(installation, "sys", python)

    assert expected in str(_not_found(Backend, name, []))
