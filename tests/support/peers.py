"""Hosts of the log `peers` on loopback, with real keepers and members."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest

from support.cli import cli
from support.polling import until
from support.ports import reserved_ports

CLI = [sys.executable, "-Pm", "dengine_sm.cli"]


class Peers:
    """The hosts have the numbers from 0 on, and `listed` says which of them the URL lists."""

    def __init__(self, root, port, size=3, name="127.0.0.1", options=""):
        self.root, self.port, self.name, self.options = root, port, name, options
        self.listed = [*range(size)]
        self.secret = root / "secret"
        self.processes = {}
        self._started = []
        for number in range(size + 2):
            self.data(number).mkdir(parents=True)

    def host(self, number):
        return f"{self.name}:{self.port + 3 * number}"

    def data(self, number):
        return self.root / f"log-{number}"

    def url(self, number=None, log="shop"):
        """Return the URL of a host, or without a number that of a client."""
        hosts = ",".join(map(self.host, self.listed))
        own = "" if number is None else f"&data={self.data(number)}&me={self.host(number)}"
        return f"peers://{hosts}/{log}?secret_file={self.secret}{own}{self.options}"

    def init(self, number=0):
        return cli("peers", "init", self.url(number))

    def spawn(self, key, *command, **variables):
        """Start a process as `processes[key]`, whose `output` is kept."""
        with (self.root / f"{key}.out").open("w") as output:
            process = subprocess.Popen(
                command, stdout=output, stderr=output, cwd=self.root, env=os.environ | variables
            )
        self._started.append(process)
        self.processes[key] = process
        return process

    def output(self, key):
        return (self.root / f"{key}.out").read_text()

    def until_printed(self, key, text):
        def has_printed():
            has_ended = self.processes[key].poll() is not None
            assert text in self.output(key) or not has_ended, self.output(key)
            return text in self.output(key)

        until(has_printed, f"{text!r} from {key}", interval_s=0.1)

    def start(self, *numbers, **variables):
        for number in numbers:
            self.spawn(number, *CLI, "peers", "member", self.url(number), **variables)

    def stop(self, *keys):
        for key in keys:
            self.processes[key].terminate()
        assert [self.processes[key].wait() for key in keys] == [0] * len(keys)

    def kill(self, *numbers):
        for number in numbers:
            self.processes[number].kill()
        for number in numbers:
            self.processes[number].wait()
        until(lambda: not any(map(self.etcd, numbers)), interval_s=0.05)

    def wipe(self, *numbers):
        for number in numbers:
            shutil.rmtree(self.data(number))
            self.data(number).mkdir()

    def found(self):
        self.init()
        self.start(*self.listed)
        self.until_voting()
        return self

    def status(self):
        """Return the row of `peers status` for each listed number."""
        result = cli("peers", "status", self.url(), "--json", code=None)
        rows = {one["host"]: one for one in json.loads(result.stdout)["hosts"]}
        assert result.exit_code == (0 if all(one["votes"] for one in rows.values()) else 1)
        return {number: rows[self.host(number)] for number in self.listed}

    def until_status(self, is_expected):
        seen = {}
        try:
            until(lambda: seen.update(self.status()) or is_expected(seen), interval_s=0.5)
        except AssertionError as exc:
            exc.add_note(json.dumps(seen, indent=1))
            raise
        return seen

    def until_voting(self, *numbers):
        wanted = numbers or self.listed
        return self.until_status(lambda rows: all(rows[one]["votes"] for one in wanted))

    def until_problem(self, number, text):
        return self.until_status(lambda rows: text in rows[number]["problem"])[number]

    def remove(self, number, code=0):
        return cli("peers", "remove", self.url(), self.host(number), code=code)

    def etcd(self, number):
        return next(processes_with(f"--data-dir={self.data(number)}/"), None)

    def keeper(self, number):
        """Return the keeper that an application has started, while its member runs."""
        with suppress(psutil.Error):
            return (etcd := self.etcd(number)) and etcd.parent()

    def close(self):
        for process in self._started:
            process.kill()
            process.wait()
        end_processes_in(self.root)


def processes_with(text):
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if text in " ".join(process.cmdline()):
                yield process


def end_processes_in(root):
    """Kill the keepers and members of a test's own directory, which are not its children."""

    def have_ended():
        left = [*processes_with(f"{root}/")]
        for process in left:
            with suppress(psutil.Error):
                process.kill()
        return not left

    until(have_ended, interval_s=0.05)


def skip_without_etcd():
    if not shutil.which("etcd"):
        pytest.skip("needs etcd; on Debian: apt-get install etcd-server")


@contextmanager
def local_peers(root, **settings):
    """Yield `Peers` that have not started."""
    skip_without_etcd()
    with reserved_ports() as port:
        peers = Peers(root, port, **settings)
        try:
            yield peers
        finally:
            peers.close()
