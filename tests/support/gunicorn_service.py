"""A service under gunicorn, and a caller that keeps sending it requests."""

import http.client
import json
import os
import re
import signal
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil

from support.effort import EFFORT
from support.polling import until
from support.ports import free_port

_LONGER_S = 1 if EFFORT == 1 else 25
"""By how much a slow start exceeds `timeout_s`; a long run passes gunicorn's limits of 30 s."""

# A part of the application's module. The file `hold` keeps a node from loading its state.
SLOW_START = """
import asyncio, os, pathlib
from dengine_sm.node._start import steps

async def open_state(core, original=steps._open_state):
    while os.path.exists("hold"):
        pathlib.Path("held").touch()
        await asyncio.sleep(0.1)
    await original(core)

steps._open_state = open_state
print("worker has imported")
"""


class Service:
    """Runs a command line in the working directory. `GET /worker` must answer with its pid."""

    def __init__(self, line):
        self._line, self._port, self._process = line, free_port(), None
        self.step, self.sent, self.failed = "", Counter(), Counter()
        self.answers = []
        """Of the successful orders."""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        print(re.sub(r"(?m)^INFO:httpx:.*\n", "", self.output))
        for step, count in self.sent.items():
            print(f"{step}: {self.failed[step]} of {count} requests failed")

    @property
    def output(self):
        return Path("output").read_text()

    def start(self, **variables):
        variables["GUNICORN_CMD_ARGS"] = f"--bind 127.0.0.1:{self._port}"
        variables |= {"PYTHONUNBUFFERED": "1", "XDG_RUNTIME_DIR": str(Path.cwd())}
        with Path("output").open("a") as output:
            self._process = subprocess.Popen(
                ["sh", "-c", f"exec {self._line}"],
                env=os.environ | variables,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def kill(self):
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def ask(self, path, body=None, key=""):
        """Return the JSON of a successful response, and otherwise None."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=120)
        headers = {"Content-Type": "application/json", "Idempotency-Key": key}
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            if (response := connection.getresponse()).status < 300:
                return json.load(response)
            print(self.step, response.status, response.read())
        return None

    def wait_for_workers(self, booted):
        """Wait until only the last two of so many workers are left, and both answer."""
        answered = set()

        def have_answered():
            assert self._process.poll() is None, "gunicorn has ended"
            pids = [*map(int, re.findall(r"Booting worker with pid: (\d+)", self.output))]
            assert len(pids) <= booted, "a worker has died"
            answered.add(self.ask("/worker"))
            live = {one.pid for one in psutil.Process(self._process.pid).children()}
            return len(pids) == booted and live == {*pids[-2:]} <= answered

        until(have_answered, interval_s=0.03)
        until(lambda: self.ask("/ready") is not None)

    def wait_for_orders(self):
        count = len(self.answers)
        until(lambda: len(self.answers) >= count + 3)

    @contextmanager
    def ordering(self, order):
        """Call `order` with rising numbers, and with the same one again after a failure."""

        def run():
            while not is_over.wait(0.05):
                step, answer = self.step, order(len(self.answers))
                self.sent[step if answer else self.step] += 1
                self.failed[self.step] += not answer
                self.answers += [answer] if answer else []

        is_over = threading.Event()
        (thread := threading.Thread(target=run, daemon=True)).start()
        try:
            yield
        finally:
            is_over.set()
        thread.join()

    @contextmanager
    def starting_slowly(self, timeout_s, **variables):
        """Start, and let the node load during the block, and for longer than a timeout."""
        Path("hold").touch()
        imports = self.output.count("worker has imported") + 2
        self.start(**variables)
        until(lambda: Path("held").exists() and self.output.count("worker has imported") >= imports)
        self.step, end_s = "slow start", time.monotonic() + timeout_s + _LONGER_S
        yield
        until(lambda: time.monotonic() > end_s, interval_s=0.1)
        Path("hold").unlink()
