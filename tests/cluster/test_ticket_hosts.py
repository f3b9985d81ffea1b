"""The ticket example on hosts with two workers each, which share only PostgreSQL's URL."""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import httpx
import pytest
from support.effort import EFFORT
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.ticket_sale import EXAMPLE, PATIENCE_S, Answer, Buyer, check, serving

KINDS = ["uvicorn", "gunicorn"] + ["gunicorn"] * (EFFORT > 1)
HOSTS = range(len(KINDS))
SEATS = 500
"""As many as the example has."""


class Hosts:
    """The web servers, and a load balancer that sends each request to any of them."""

    def __init__(self, directory, url):
        self._directory, self._url = directory, url
        self._stacks = [ExitStack() for _ in KINDS]
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._in_flight = []
        self.started, self.balanced = [], {}

    def __enter__(self):
        return self

    def __exit__(self, *error):
        with ExitStack() as stack:
            for one in self._stacks:
                stack.push(one)
            if error[1]:
                raise error[1]  # so that each server adds its log

    def cache(self, host):
        return self._directory / f"cache-{host}"

    def start(self, host, source=EXAMPLE):
        directory = self._directory / f"server-{next(self._numbers)}"
        directory.mkdir()
        (directory / "mail").symlink_to(self._directory / "mail")
        variables = {"TICKETS_DATA": self._url, "DENGINE_SM_CACHE_DIR": str(self.cache(host))}
        server = serving(KINDS[host], directory, 2, source, **variables)
        self.started.append(server := self._stacks[host].enter_context(server))
        return server

    def balance(self, host, server):
        server.wait_for_workers()
        with self._lock:
            self.balanced[host] = server

    def stop(self, host):
        """Let the host finish its requests, and stop it."""
        with self._lock:
            server = self.balanced.pop(host)
        until(lambda: server not in self._in_flight, "the host's last requests")
        self._stacks[host].close()

    def _try_to_book(self, buyer):
        with self._lock:
            self._in_flight.append(server := random.choice([*self.balanced.values()]))
        try:
            return server.try_to_book(buyer)
        finally:
            self._in_flight.remove(server)

    def book(self, buyer):
        return until(lambda: self._try_to_book(buyer), f"an answer to {buyer}")

    @property
    def answers(self):
        """The answers of all hosts, without the field that only the next release shows."""
        return [
            (buyer, Answer(status, {key: body[key] for key in body.keys() - {"gate"}}))
            for server in self.started
            for buyer, (status, body) in server.answers
        ]

    def failures(self):
        """Return the number of requests without a response, and the bodies of those with 503."""
        broken = sum(server.broken_requests for server in self.started)
        return broken, sorted(body for server in self.started for body in server.unavailable)

    def receipts(self):
        return self.started[0].receipts()


class Sale:
    """Sells one seat after the other. Two buyers compete for each, and both ask twice."""

    def __init__(self, hosts):
        self._hosts = hosts
        self.sold = 0

    @contextmanager
    def running(self):
        """Sell during the block, and then until each host has sold a seat."""
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            selling = pool.submit(self._sell, stop)
            try:
                yield
                for server in self._hosts.balanced.values():
                    self._wait_for_sale(server, selling)
            finally:
                stop.set()
                selling.result()

    def sell_one(self):
        assert self.sold < SEATS, "the show was sold out before the faults ended"
        self.sold += 1
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self._hosts.book, 2 * [Buyer.of(self.sold), Buyer.of(self.sold)]))

    def _sell(self, stop):
        # The last seats sell slowly, so they outlast the test's time limit on a slow computer.
        while not stop.wait(0.25 if self.sold < 300 else 1.25):
            self.sell_one()

    def _wait_for_sale(self, server, selling):
        known = len(server.answers)
        until(
            lambda: selling.done() or any(one.status == 201 for _, one in server.answers[known:]),
            f"a sale of {server.directory.name}",
        )


def next_release(directory):
    """Copy the example, and make it store a gate in each new ticket."""
    source = shutil.copytree(EXAMPLE, directory) / "shop.py"
    text = source.read_text()
    for old, new in [
        ("    sold_at: datetime\n", '    sold_at: datetime\n    gate: str = ""\n'),
        ("sold_at=self.now)", 'sold_at=self.now, gate="north")'),
    ]:
        assert text.count(old) == 1
        text = text.replace(old, new)
    source.write_text(text)
    return directory


def kill_workers(server):
    """Kill both workers, one after the other. One of them is the primary worker."""
    for worker in [*server.workers()]:
        server.kill(worker)
        server.wait_for_workers()


def replace_host(hosts, host):
    """Kill all processes of a host, and start it again with an empty disk."""
    os.killpg(hosts.balanced[host].supervisor.pid, signal.SIGKILL)
    hosts.stop(host)
    shutil.rmtree(hosts.cache(host))
    hosts.balance(host, hosts.start(host))


def wipe(cache):
    """Delete a cache that is in use. Its processes may create it again meanwhile."""
    assert any(cache.iterdir())
    shutil.rmtree(cache, ignore_errors=True)


def check_gates(hosts):
    """A ticket has a gate if the next release sold it, and none if the first one did."""
    shown = defaultdict(set)
    for server in hosts.started:
        for _, (status, body) in server.answers:
            if status == 201:
                shown[body["number"]].add(body.get("gate"))
    with httpx.Client(
        base_url=f"http://127.0.0.1:{hosts.balanced[0].port}", trust_env=False, timeout=PATIENCE_S
    ) as api:
        stored = {number: api.get(f"/tickets/{number}").json()["gate"] for number in shown}

    expected = {number: max(gates - {None}, default="") for number, gates in shown.items()}
    assert expected == stored
    assert (stored[1], stored[max(stored)]) == ("", "north")


@pytest.mark.slow
def test_each_seat_is_sold_once_through_kills_wiped_caches_and_a_deploy(
    postgres_dsn,  # noqa: F811 - the fixture
    tmp_path,
):
    (tmp_path / "mail").mkdir()
    release = next_release(tmp_path / "release")
    with Hosts(tmp_path, postgres_dsn) as hosts:
        for host, server in enumerate([hosts.start(host) for host in HOSTS]):
            hosts.balance(host, server)
        sale = Sale(hosts)

        sale.sell_one()
        with sale.running():
            kill_workers(hosts.balanced[1])
        with sale.running():
            replace_host(hosts, HOSTS[-1])
        with sale.running():
            for host in HOSTS:
                wipe(hosts.cache(host))
        before_deploy = hosts.failures()
        for host in HOSTS:
            with sale.running():
                hosts.stop(host)
                hosts.balance(host, hosts.start(host, release))

        assert before_deploy == hosts.failures()
        sale.sell_one()
        check_gates(hosts)
        check(hosts, sale.sold)
