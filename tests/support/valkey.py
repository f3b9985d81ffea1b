"""A real Valkey or Redis server on a Unix socket, and a client that repeats interrupted calls."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from support.polling import until
from support.servers import PAGE_ROWS, Row

VALKEY = os.environ.get("VALKEY") or shutil.which("valkey-server") or shutil.which("redis-server")
Command = Sequence[bytes]


def _encoded(command: Command) -> bytes:
    words = b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in command)
    return b"*%d\r\n%s" % (len(command), words)


def _reply(stream: BinaryIO) -> Any:
    line = stream.readline()
    if not line.endswith(b"\r\n") or line.startswith(b"-LOADING"):
        raise ConnectionError("the server does not answer")

    kind, text = line[:1], line[1:-2]
    if kind == b"-":
        raise ValueError(text.decode())
    if kind == b"*":
        return [_reply(stream) for _ in range(int(text))]
    if kind != b"$":
        return text
    if text == b"-1":
        return None

    data = stream.read(int(text) + 2)
    if len(data) < int(text) + 2:
        raise ConnectionError("the answer is cut off")
    return data[:-2]


class Client:
    """Stores a table as a hash of its rows and a sorted set of their keys.

    As client libraries do, it connects again after a lost connection, and repeats the call once.
    """

    def __init__(self, path: str) -> None:
        self.round_trips = 0
        self.after_send: Callable[[], None] = lambda: None
        """Runs between a request and its answer."""
        self._path = path
        self._socket: socket.socket | None = None
        self._lock = threading.RLock()

    def close(self) -> None:
        with self._lock:
            if self._socket is not None:
                self._socket.close()
                self._socket = None

    def run(self, *commands: Command) -> Any:
        """Send commands in one round trip, and return the answer to the last."""
        with self._lock:
            try:
                return self._exchange(commands)
            except OSError:
                return self._exchange(commands)

    def _exchange(self, commands: Sequence[Command]) -> Any:
        try:
            if self._socket is None:
                self._socket = socket.socket(socket.AF_UNIX)
                self._socket.settimeout(60)
                self._socket.connect(self._path)

            self.round_trips += 1
            self._socket.sendall(b"".join(map(_encoded, commands)))
            self.after_send()
            with self._socket.makefile("rb") as stream:
                return [_reply(stream) for _ in commands][-1]
        except BaseException:
            self.close()
            raise

    def read(self, table: str, keys: Sequence[bytes]) -> list[bytes | None]:
        return self.run([b"HMGET", _rows(table), *keys])

    def page(self, table: str, start: bytes, stop: bytes | None) -> list[Row]:
        bounds = b"[" + start, b"+" if stop is None else b"(" + stop
        keys = self.run([b"ZRANGEBYLEX", _keys(table), *bounds, b"LIMIT", b"0", b"%d" % PAGE_ROWS])
        return [*zip(keys, self.read(table, keys) if keys else [], strict=True)]

    def write(self, table: str, rows: Mapping[bytes, bytes | None]) -> None:
        kept = {key: value for key, value in rows.items() if value is not None}
        deleted = rows.keys() - kept.keys()

        commands: list[Command] = []
        if kept:
            commands.append([b"HSET", _rows(table), *chain(*kept.items())])
            commands.append([b"ZADD", _keys(table), *chain(*((b"0", key) for key in kept))])
        if deleted:
            commands.append([b"HDEL", _rows(table), *deleted])
            commands.append([b"ZREM", _keys(table), *deleted])
        self.run([b"MULTI"], *commands, [b"EXEC"])

    def drop(self, table: str) -> None:
        self.run([b"DEL", _rows(table), _keys(table)])


def _rows(table: str) -> bytes:
    return f"{table}:rows".encode()


def _keys(table: str) -> bytes:
    return f"{table}:keys".encode()


class Valkey:
    """A server that saves only when it is told to, and comes back with its last save."""

    def __init__(self, directory: Path) -> None:
        self.path = str(directory / "socket")
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        assert VALKEY is not None
        options = ["--port", "0", "--unixsocket", self.path, "--save", "", "--appendonly", "no"]
        command = [VALKEY, *options, "--dir", self._directory, "--logfile", "log"]
        self._process = subprocess.Popen(command)
        until(self._answers, interval_s=0.002)

    def _answers(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self._directory / "log").read_text()
        try:
            return self._run(b"PING") == b"PONG"
        except OSError:
            return False

    def _run(self, command: bytes) -> Any:
        with closing(Client(self.path)) as client:
            return client.run([command])

    def save(self) -> bytes:
        """Save all data, and return the saved file."""
        self._run(b"SAVE")
        return (self._directory / "dump.rdb").read_bytes()

    def restart_from(self, saved: bytes) -> None:
        """Come back with any result of `save`, as a replica or a former primary would."""
        self.kill()
        (self._directory / "dump.rdb").write_bytes(saved)
        self.start()

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()


@contextmanager
def run_valkey() -> Iterator[Valkey]:
    """Run a server; skip the test without the program."""
    if VALKEY is None:
        pytest.skip("needs the program valkey-server or redis-server, on PATH or in VALKEY")

    with tempfile.TemporaryDirectory() as directory:  # the path of a socket has to be short
        server = Valkey(Path(directory))
        try:
            server.start()
            yield server
        finally:
            server.kill()
