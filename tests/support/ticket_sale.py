"""Sells out a show of examples/tickets on a real web server, and kills its workers meanwhile.

    PYTHONPATH=tests python -m support.ticket_sale uvicorn|reload|gunicorn --kills 50

Two buyers compete for each seat, and each sends the request twice.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import random
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from support.polling import until

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/tickets"
SERVERS = {
    "uvicorn": "uvicorn tickets.api:app --workers {workers} --fd {fd}",
    "reload": "uvicorn tickets.api:app --reload --reload-dir tickets --fd {fd}",
    "gunicorn": (
        "gunicorn tickets.flask_app:app --config tickets/gunicorn_conf.py --preload "
        "--workers {workers} --bind fd://{fd}"
    ),
}
PATIENCE_S = 120


class Buyer(NamedTuple):
    key: str
    seat: int

    @classmethod
    def of(cls, seat: int) -> Buyer:
        return cls(uuid.uuid4().hex, seat)

    @property
    def email(self) -> str:
        return f"{self.key}@example.org"


class Answer(NamedTuple):
    status: int
    body: Any


class Server:
    """A running web server, in a directory with a copy of the example."""

    def __init__(self, kind: str, directory: Path, pid: int, port: int, workers: int) -> None:
        self.kind, self.directory, self.port = kind, directory, port
        self.supervisor = psutil.Process(pid)
        self.answers: list[tuple[Buyer, Answer]] = []
        self.broken_requests = 0
        self.unavailable: list[bytes] = []
        self._starts = 1 if kind == "reload" else workers
        self._refusal = "is taken"

    def try_to_book(self, buyer: Buyer) -> Answer | None:
        booking = {"show": "2030-01-01", "seat": buyer.seat, "email": buyer.email}
        headers = {"Idempotency-Key": buyer.key, "Content-Type": "application/json"}
        # The reloader keeps the socket open without a worker, so `edit` needs its requests to end.
        timeout_s = 10 if self.kind == "reload" else PATIENCE_S
        try:
            with closing(
                http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout_s)
            ) as link:
                link.request("POST", "/tickets", json.dumps(booking), headers)
                response = link.getresponse()
                body = response.read()
        except (OSError, http.client.HTTPException):
            self.broken_requests += 1
            return None
        if response.status == 503:
            self.unavailable.append(body)
            return None
        assert response.status in (201, 409), (response.status, body)
        answer = Answer(response.status, json.loads(body))
        self.answers.append((buyer, answer))
        return answer

    def book(self, buyer: Buyer) -> Answer:
        return until(lambda: self.try_to_book(buyer), f"an answer to {buyer}")

    def wait_for_workers(self) -> None:
        """Wait until every killed worker is replaced."""
        line = "Booting worker" if self.kind == "gunicorn" else "Application startup complete"
        log = self.directory / "log"
        until(lambda: log.read_text().count(line) >= self._starts, "the workers")

    def workers(self) -> Iterator[psutil.Process]:
        for child in self.supervisor.children():
            with suppress(psutil.Error):
                if "resource_tracker" not in " ".join(child.cmdline()):
                    yield child

    def worker(self, *, is_primary: bool) -> psutil.Process | None:
        data = str(self.directory / "data/log")
        for child in self.workers():
            with suppress(psutil.Error):
                if is_primary == any(file.path.startswith(data) for file in child.open_files()):
                    return child
        return None

    def kill(self, worker: psutil.Process) -> float:
        """Return the seconds from SIGKILL until a new command has committed."""
        start = time.monotonic()
        worker.kill()
        self._starts += 1
        if self.kind == "reload":  # the reloader replaces its worker only after an edit
            self.edit()
        else:
            self.book(Buyer.of(1))  # a refusal, which commits its key
        return time.monotonic() - start

    def edit(self) -> None:
        """Change the text of a command's refusal, and wait until buyers get the new one."""
        source, old = self.directory / "tickets/shop.py", self._refusal
        self._refusal += "."  # another size, or Python may use the bytecode of the same second
        draft = source.with_suffix(".draft")
        draft.write_text(source.read_text().replace(f'{old}"', f'{self._refusal}"'))
        draft.replace(source)
        edited = time.monotonic()

        def is_served() -> bool:
            nonlocal edited
            if time.monotonic() - edited > 20:  # the reloader misses an edit before its first scan
                source.touch()
                edited = time.monotonic()
            answer = self.try_to_book(Buyer.of(1))
            return answer is not None and answer.body["detail"].endswith(self._refusal)

        until(is_served, "the edited command")

    def receipts(self) -> list[str]:
        files = (self.directory / "mail").glob("*.eml")
        return sorted(file.read_text().partition("\n\n")[0] for file in files)


@contextmanager
def serving(
    kind: str, directory: Path, workers: int = 3, source: Path = EXAMPLE, **variables: str
) -> Iterator[Server]:
    shutil.copytree(source, directory / "tickets")
    settings = {"TICKETS_DATA": "data/", "TICKETS_MAIL": "mail", "XDG_RUNTIME_DIR": str(directory)}
    # By default, uvicorn kills a worker that takes 5 s to start or to answer it. gunicorn waits 30.
    settings["UVICORN_TIMEOUT_WORKER_HEALTHCHECK"] = "30"
    with socket.create_server(("127.0.0.1", 0)) as listener, (directory / "log").open("w") as log:
        arguments = SERVERS[kind].format(fd=listener.fileno(), workers=workers).split()
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=directory,
            env=os.environ | settings | {"HOME": str(directory)} | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        port = listener.getsockname()[1]
    try:
        yield Server(kind, directory, process.pid, port, workers)
        process.terminate()
        process.wait(PATIENCE_S)
    except BaseException as error:
        error.add_note((directory / "log").read_text()[-5000:])
        raise
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def sell(server: Server, seats: int, kills: int) -> list[float]:
    """Kill the primary worker in two rounds of three; return how long each takeover took."""
    buyers = [Buyer.of(seat) for seat in range(2, seats + 1) for _ in range(2)]
    takeovers = []
    server.wait_for_workers()
    server.book(Buyer.of(1))
    with ThreadPoolExecutor(16) as pool:
        for number in range(kills):
            batch = 2 * buyers[len(buyers) * number // kills : len(buyers) * (number + 1) // kills]
            random.shuffle(batch)
            is_primary = server.kind == "reload" or number % 3 != 1
            victim = until(partial(server.worker, is_primary=is_primary), "a worker")
            requests = [pool.submit(server.book, buyer) for buyer in batch]
            random.choice(requests[: len(requests) // 2]).result()
            took_s = server.kill(victim)
            takeovers += [took_s] if is_primary else []
            if server.kind == "reload":  # and an ordinary reload, with requests under way
                requests += [pool.submit(server.book, buyer) for buyer in batch]
                server.edit()
            for request in requests:
                request.result()
            server.wait_for_workers()
    return takeovers


def check(server: Server, seats: int) -> None:
    """Compare the answers with each other and with the receipts; then ask for every seat again."""
    first: dict[Buyer, Answer] = {}
    for buyer, answer in server.answers:
        assert first.setdefault(buyer, answer) == answer, f"{buyer} got two answers"
    sold = {buyer: answer.body for buyer, answer in first.items() if answer.status == 201}
    assert sorted(buyer.seat for buyer in sold) == [*range(1, seats + 1)]
    assert sorted(ticket["number"] for ticket in sold.values()) == [*range(1, seats + 1)]

    expected = sorted(f"To: {b.email}\nSubject: Ticket {t['number']}" for b, t in sold.items())

    def complete_receipts() -> list[str] | None:
        """A task that is repeated after a kill empties its file before it writes it again."""
        found = server.receipts()
        return found if all(found) and set(expected) <= set(found) else None

    assert until(complete_receipts, "a receipt for each booking") == expected

    with ThreadPoolExecutor(4) as pool:
        late = pool.map(server.book, map(Buyer.of, range(1, seats + 1)))
        assert {answer.status for answer in late} == {409}, "a sold seat was lost"
    assert until(complete_receipts, "a receipt for each booking") == expected


def run(kind: str, directory: Path, seats: int, kills: int) -> str:
    """Raise AssertionError if a promise is broken; otherwise return a summary."""
    with serving(kind, directory.resolve()) as server:
        takeovers = sell(server, seats, kills)
        check(server, seats)
    return (
        f"{kind}: {seats} of {seats} seats sold, each with one receipt; {len(server.answers)} "
        f"answers, {server.broken_requests} broken requests; {kills} kills, {len(takeovers)} of "
        f"the primary worker; takeover: median {statistics.median(takeovers):.2f} s, "
        f"longest {max(takeovers):.2f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", choices=SERVERS)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--seats", type=int, default=500)
    options = parser.parse_args()
    if not 0 < options.kills < options.seats <= 500:
        parser.error("expected 0 < kills < seats <= 500")
    with tempfile.TemporaryDirectory() as directory:
        print(run(options.server, Path(directory), options.seats, options.kills))


if __name__ == "__main__":
    main()
