"""A node answers the image's health check, `status --json`, as the command itself would."""

import json
import signal
import sys
from pathlib import Path

import pytest
from support.polling import until
from support.ports import reserved_ports
from support.probes import probe
from support.shell import Shell


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's abstract sockets")
def test_the_node_spares_its_health_check_the_imports(tmp_path):
    def check(*more):
        return probe("status", "--json", *more, cwd=tmp_path, env=shell.variables)

    def cheap_check():
        found = check()
        return found.is_cheap and found  # a busy node may answer too late

    with reserved_ports() as port:
        address = f"127.0.0.1:{port}"
        shell = Shell(tmp_path, Path(sys.executable).parent, DENGINE_SM_TARGET=address)

        with shell.start(f"exec dengine-sm run --target data --listen {address}") as node:
            node.stdout.readline()
            cheap = until(cheap_check, "a cheap check")
            usual = check("--target", address)

            node.send_signal(signal.SIGTERM)
            assert node.wait() == 0
        stopped = check()

    assert json.loads(cheap.output)["ready"]
    assert usual == (cheap.output, 0, False)
    assert stopped == ("", 5, False)
