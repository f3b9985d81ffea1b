"""Programs that run as processes on several hosts, and evaluate the expressions of a test."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import uuid
from contextlib import ExitStack
from itertools import count
from textwrap import dedent

import pytest

from support.etcd import run_etcd
from support.logs import skip_without_servers
from support.peers import local_peers
from support.ports import reserved_ports

_SCRIPT = """
import json, os, sys
sys.path.append(".")
from app import *
from dengine_sm import connect

db = connect(App, os.environ["DATA"], %s)
for line in sys.stdin:
    try:
        answer = eval(line)
    except Exception as exc:
        answer = f"{type(exc).__name__}: {exc}"
    print(json.dumps(answer, default=str), flush=True)
db.close()
"""


class Program:
    """A running script. Calling it evaluates an expression; an error is returned as text."""

    def __init__(self, process, log):
        self._process, self._log = process, log

    def __call__(self, expression):
        print(expression, file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, self.log()
        return json.loads(line)

    def log(self):
        return self._log.read_text()

    def kill(self):
        self._process.kill()

    def stop(self):
        self._process.stdin.close()
        assert self._process.wait() == 0, self.log()


class Programs(ExitStack):
    """Starts scripts that connect to the class `App` as `db`, and kills them at the end."""

    def __init__(self, directory, location):
        super().__init__()
        self.directory, self.location, self._numbers = directory, str(location), count()
        self.is_url = "://" in self.location

    def start(self, script, source, options="", *, host=None, python=(sys.executable,)):
        """Run a script in a new folder. On a URL, each name of a script has a host of its own."""
        (folder := self.directory / f"program-{next(self._numbers)}").mkdir()
        (folder / "app.py").write_text(f"import os\n{dedent(source)}")
        (folder / f"{script}.py").write_text(_SCRIPT % options)
        variables = {
            "DATA": self.location,
            "ROOT": str(self.directory),
            "DENGINE_SM_CACHE_DIR": str(self.directory / f"cache-{host or script}"),
        }
        process = subprocess.Popen(
            [*python, f"{script}.py"],
            cwd=folder,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.enter_context((folder / "log").open("w")),
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return Program(process, folder / "log")


@pytest.fixture
def programs(request, tmp_path):
    kind = request.param
    with ExitStack() as servers:
        location = tmp_path / "data"
        if kind == "postgres":
            location = f"{request.getfixturevalue('postgres_dsn')}?schema=log_{uuid.uuid4().hex}"
        elif kind == "etcd":
            location = f"etcd://{servers.enter_context(run_etcd(tmp_path / 'etcd'))}/shop"
        elif kind == "peers":
            location = servers.enter_context(local_peers(tmp_path / "peers")).found().url()
        elif kind == "nats":
            skip_without_servers("nats")
            from dengine_sm_nats.cluster import configure_server, start_server

            port = servers.enter_context(reserved_ports())
            server = servers.enter_context(start_server(configure_server(tmp_path, 0, 1, port)))
            servers.callback(server.kill)
            location = f"nats://127.0.0.1:{port + 10}/shop?replicas=1&require_sync=false"
        yield servers.enter_context(Programs(tmp_path, location))
