from __future__ import annotations

import asyncio
import gc
import http.client
import logging.handlers
import runpy
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
import trustme
from support.nodes import JournalEngine

from dengine_sm import Entry
from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.kv import KeyValueStateMachine


class DatingEngine(JournalEngine):
    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        self.written_at = time.time()
        super().write(rows)


def test_a_storage_engine_may_look_at_the_clock(tmp_path: Path) -> None:
    machine = KeyValueStateMachine(tmp_path, DatingEngine(tmp_path))
    machine.start()
    detector = NondeterminismDetector(tmp_path)

    with detector:
        asyncio.run(machine.apply_chunk([Entry(1, 1, 0, 0, b"")]))

    assert detector.found == {}
    machine.stop()


def test_a_lazy_import_is_no_look_at_files(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "imported_late.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("sys.meta_path", [PathFinder])  # without pytest's, as in the kit's process
    detector = NondeterminismDetector(tmp_path / "state")

    with detector:
        __import__("imported_late")

    assert detector.found == {}


def test_a_callback_of_the_garbage_collector_is_not_the_machines_code(tmp_path: Path) -> None:
    detector, times = NondeterminismDetector(tmp_path), []
    gc.callbacks.append(callback := lambda *_: times.append(time.perf_counter()))
    try:
        with detector:
            gc.collect(0)
    finally:
        gc.callbacks.remove(callback)

    assert times
    assert detector.found == {}


PROGRAM = """
import copy, dataclasses, datetime, decimal, logging, os, pathlib, queue, random, re, socket
import sqlite3, tempfile, time, uuid, zoneinfo
from time import gmtime
import pydantic
from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector

class Dating(logging.Handler):
    def emit(self, record): self.at = time.time()

class Unhashable(list):
    def __hash__(self): raise RuntimeError

class Order(pydantic.BaseModel, defer_build=True):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

@dataclasses.dataclass
class Stamped:
    at: float = dataclasses.field(default_factory=time.time)

own = pathlib.Path(__file__).with_suffix("")
own.mkdir()
(logger := logging.Logger("mine")).addHandler(Dating())
detector = NondeterminismDetector(own)
with detector:
"""
CORRECT = """
    re.fullmatch("[$£€]", "€"), "bücher".encode("idna"), Unhashable().append(1)
    decimal.Decimal("1.25").quantize(decimal.Decimal("0.1")).ln()
    logger.error("failed", stack_info=True)
    day = datetime.datetime.strptime("29 Feb 2024", "%d %b %Y")
    f"{day.replace(tzinfo=zoneinfo.ZoneInfo('Europe/Oslo')):%H h %M min}"
    time.strftime("%Y", gmtime(5)), time.asctime(time.gmtime(5))
    Order(id=uuid.UUID(int=1)), pydantic.TypeAdapter(list[int]).validate_json("[1]")
    sqlite3.connect(own / "db").execute("select 1").connection.close()
    import pytz, dateutil.tz
    pytz.timezone("Asia/Tokyo"), dateutil.tz.gettz("Asia/Tokyo")
    os.fdopen(tempfile.mkstemp(dir=own)[0]).close(), os.listdir(bytes(own))
    copy.deepcopy(random.Random(1)).random()
    (items := queue.Queue()).put(1), items.get(timeout=1)
assert not (detector.found or detector.traffic), detector.found
"""


@pytest.mark.slow
def test_the_first_use_of_a_library_is_not_blamed(tmp_path: Path) -> None:
    (path := tmp_path / "mine.py").write_text(PROGRAM + CORRECT, "utf-8")

    subprocess.run([sys.executable, path], check=True)


@pytest.mark.parametrize(
    ("code", "what"),
    [
        ("time.strftime('%Y', gmtime())", "time.gmtime()"),
        ("time.strftime('%Y')", "time.strftime()"),
        ("logger.info(datetime.date.today())", "date.today()"),
        ("random.Random().choice('ab')", "random.Random() without a seed"),
        ("random.random()", "random.random()"),
        ("Order()", "os.urandom()"),
        ("Stamped()", "time.time()"),
        ("os.getenv('RATE')", "os.environ"),
        ("open(__file__).close()", "open('{}')"),
        ("socket.socket().close()", "socket.__new__"),
    ],
)
def test_a_mistake_is_noticed_at_the_authors_line(tmp_path: Path, code: str, what: str) -> None:
    (path := tmp_path / "mine.py").write_text(text := f"{PROGRAM}    {code}")

    found = runpy.run_path(str(path))["detector"].found

    assert found == {what.format(path): f"{path}:{len(text.splitlines())} in <module>"}


def test_an_earlier_thread_is_not_the_machines(tmp_path: Path) -> None:
    detector = NondeterminismDetector(tmp_path)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        with detector:
            pool.submit(lambda: Path(__file__).read_bytes()).result()

    assert detector.found == {}


def by_message(near):
    near.sendmsg([b"x"])


def by_file(near):
    with near.makefile("wb") as file:
        file.write(b"x")


def by_http(near):
    connection = http.client.HTTPConnection("localhost")
    connection.sock = near
    connection.request("GET", "/")


def by_stream(near):
    async def send():
        _, writer = await asyncio.open_connection(sock=near)
        writer.write(b"x")
        writer.close()

    asyncio.run(send())


@pytest.mark.parametrize("send", [by_message, by_file, by_http, by_stream])
def test_traffic_is_noticed_and_is_no_finding(tmp_path: Path, send) -> None:
    detector, (near, far) = NondeterminismDetector(tmp_path), socket.socketpair()

    with near, far, detector:
        send(near)

    (place,) = detector.traffic
    assert place.startswith(__file__)
    assert send.__name__ in place
    assert detector.found == {}


def test_encrypted_traffic_is_noticed(tmp_path: Path) -> None:
    detector, (near, far) = NondeterminismDetector(tmp_path), socket.socketpair()
    client, server = map(ssl.SSLContext, [ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER])
    (authority := trustme.CA()).configure_trust(client)
    authority.issue_cert("localhost").configure_cert(server)

    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(server.wrap_socket, far, server_side=True)
        with (
            client.wrap_socket(near, server_hostname="localhost") as tls,
            accepted.result(),
            detector,
        ):
            tls.sendall(b"x")

    assert (len(detector.traffic), detector.found) == (1, {})


def test_wakeups_and_log_handlers_make_no_traffic(tmp_path: Path) -> None:
    detector, handler = NondeterminismDetector(tmp_path), logging.handlers.SocketHandler("", None)
    handler.sock, far = socket.socketpair()

    with handler.sock, far:
        with detector:
            asyncio.run(asyncio.to_thread(int))
            handler.handle(logging.makeLogRecord({}))
        assert far.recv(1)

    assert (detector.traffic, detector.found) == (set(), {})
