"""Runs `journal.py` on the hosts of `namespaces.py`, and checks what it was told."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from journal import Second

from dengine_sm import connect

sys.path.append(str(Path(__file__).parents[1]))
from support.polling import until

PATIENCE_S = 90


class Service:
    """`journal.py` on a host of its own."""

    def __init__(self, name, host, url, directory, python=sys.executable):
        self.name, self.host, self._url = name, host, url
        self._python = python
        self._directory = directory / name
        self._directory.mkdir()

    def start(self, release):
        program = Path(__file__).with_name("journal.py")
        output, log = self._directory / "attempts", self._directory / "service.log"
        with output.open("a") as stdout, log.open("a") as stderr:
            self._process = subprocess.Popen(
                [*self.host.enter, self._python, program, self._url, self.name, str(release)],
                env=os.environ | {"DENGINE_SM_CACHE_DIR": str(self._directory / "cache")},
                stdin=subprocess.PIPE,
                stdout=stdout,
                stderr=stderr,
            )

    def stop(self):
        self._process.stdin.close()
        assert self._process.wait(PATIENCE_S) == 0, f"{self.name} has failed"

    def attempts(self, since_s=0):
        lines = (self._directory / "attempts").read_text().split("\n")[:-1]
        return [one for one in map(json.loads, lines) if one["start_s"] > since_s]

    def writes(self, since_s):
        return [one for one in self.attempts(since_s) if "number" in one]

    def wait_for_write(self, since_s):
        """Return the seconds until a write that began after `since_s` was acknowledged."""

        def writes():
            assert self._process.poll() is None, f"{self.name} has ended"
            time.sleep(0.1)  # reading the file a hundred times a second would slow the services
            return self.writes(since_s)

        first = until(writes, f"a write of {self.name}", timeout_s=PATIENCE_S)[0]
        return round(first["end_s"] - since_s, 2)


def wait_for_writes(services):
    now_s = time.monotonic()
    for service in services:
        service.wait_for_write(now_s)


def stop_and_check(services, url, directory):
    """Stop the services, compare their attempts with the journal, and return its length."""
    for service in services:
        service.stop()

    os.environ["DENGINE_SM_CACHE_DIR"] = str(directory / "cache")
    with connect(Second, url, create=False) as journal:
        lines, signed = journal.query(Second.everything)

    _check([one for service in services for one in service.attempts()], lines, signed)
    return len(lines)


def _check(attempts, lines, signed):
    """Compare what the services were told with the journal."""
    numbers = {line.text: number for number, line in lines.items()}
    assert len(numbers) == len(lines), "a write was doubled"

    acknowledged = {one["text"]: one["number"] for one in attempts if "number" in one}
    lost = acknowledged.items() - numbers.items()
    assert not lost, f"acknowledged writes were lost: {lost}"

    possible = {one["text"] for one in attempts if not one.get("is_refused")}
    assert numbers.keys() <= possible, f"refused writes were committed: {numbers.keys() - possible}"

    new = {one["text"] for one in attempts if one["is_signed"]} & numbers.keys()
    expected = {text: text.upper() if text in new else "" for text in numbers}
    assert expected == {line.text: line.signature for line in lines.values()}
    assert len(new) == signed
