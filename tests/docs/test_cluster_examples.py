"""The two clusters of peers in examples/three_nodes print what their docstrings show."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.peers import processes_with, skip_without_etcd
from support.polling import until
from support.sled import BUILD_TIMEOUT
from support.sled import sled as sled
from support.variants import usually


@pytest.mark.slow
@BUILD_TIMEOUT
@pytest.mark.parametrize("backend", usually(["rocksdb", "sled"], "rocksdb"))
def test_a_killed_host_catches_up(backend, request, tmp_path):
    """The scripts differ only in the backend, and test_sled_example.py kills a node on sled."""
    skip_without_etcd()
    if backend == "sled":
        request.getfixturevalue("sled")
    script = Path(__file__).parents[2] / f"examples/three_nodes/{backend}_cluster.py"
    expected = re.findall(r"(?m)^    (.*)", ast.get_docstring(ast.parse(script.read_text())))
    variables = os.environ | {"TMPDIR": str(tmp_path)}

    printed = subprocess.check_output([sys.executable, "-W", "error", script], env=variables)

    assert printed.decode().splitlines() == expected
    until(lambda: not any(processes_with(f"{tmp_path}/")))
    assert os.listdir(tmp_path) == []
