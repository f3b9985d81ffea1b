"""Three hosts of a `peers` log on loopback, with two secrets that are only for tests."""

import hashlib
import json
import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

from releases.programs.common import DENGINE_SM
from support.cli import cli
from support.polling import until

LINES = [hashlib.sha256(b"test secret %d" % n).hexdigest() for n in (1, 2)]


def as_etcd(script):
    """Put a script on PATH under the name etcd."""
    file = Path("bin/etcd").resolve()
    file.parent.mkdir()
    file.write_text(f"#!/bin/sh\n{script}\n")
    file.chmod(0o755)
    os.environ["PATH"] = f"{file.parent}{os.pathsep}{os.environ['PATH']}"


class Hosts(ExitStack):
    """The hosts 127.26.NET.1 to 3, with the directories log1 to log3."""

    def __init__(self, net, lines=LINES):
        super().__init__()
        self.names = {1: f"127.26.{net}.1", 2: f"127.26.{net}.2", 3: f"127.26.{net}.3:9479"}
        self.secret = Path("secret").resolve()
        self._keepers = {}

        self.trust(lines)
        until(self._reserve, "another run to free the addresses")

    def _reserve(self):
        """Members store their addresses, so two runs of a case have to take turns."""
        with suppress(OSError):
            return self.enter_context(socket.create_server((self.names[1], 9378)))

    def trust(self, lines):
        self.secret.touch(0o600)
        self.secret.write_text("".join(f"{one}\n" for one in lines))

    def url(self, n=0, log="/shop"):
        url = f"peers://{','.join(self.names.values())}{log}?secret_file={self.secret}"
        return f"{url}&data={Path.cwd()}/log{n}&me={self.names[n]}" if n else url

    def start(self, *numbers):
        for n in numbers:
            Path(f"log{n}").mkdir(exist_ok=True)
            keeper = subprocess.Popen([*DENGINE_SM, "peers", "member", self.url(n)])
            self._keepers[n] = self.enter_context(keeper)
            self.callback(keeper.kill)

    def stop(self, n):
        keeper = self._keepers.pop(n)
        keeper.terminate()
        assert keeper.wait() == 0

    def status(self):
        done = cli("peers", "status", self.url(), "--json", code=None)
        status = json.loads(done.stdout)
        assert done.exit_code == (not status["all_vote"]), done.output
        return status["hosts"]

    def until(self, *wanted, problem=""):
        """Return the status once each host `votes` or has a state, and the third has a problem."""
        hosts = []

        def is_reached():
            assert all(one.poll() is None for one in self._keepers.values()), "a keeper has ended"
            hosts[:] = self.status()
            states = tuple("votes" if one["votes"] else one["state"] for one in hosts)
            have_greeted = all(one["trusts"] for one in hosts if one["votes"])
            return states == wanted and have_greeted and problem in hosts[2]["problem"]

        until(is_reached, {"expected": wanted, "observed": hosts}, interval_s=0.3)
        return hosts
