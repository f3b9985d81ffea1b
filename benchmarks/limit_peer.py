"""The minimal program: the least that a Python process can do to replicate a dict through a log.

A host appends a record, and blocks on one socket until it has read that record back. The program
has no retries, sessions, snapshots or failover, and follows the log only while it writes. It speaks
the protocols of etcd and NATS itself, so that it pays for no client's threads or event loop.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from queue import Empty, SimpleQueue
from typing import Any, BinaryIO
from urllib.parse import urlsplit

from psycopg import pq

from benchmarks.custom_machine import KEYS, VALUE, in_threads, next_key, rows_of
from dengine_sm._rpc.etcd import pb

_GATHER_S = 0.002
_SCHEMA = b"""
CREATE TABLE minimal (at bigint PRIMARY KEY, record bytea);
INSERT INTO minimal VALUES (0, '');
CREATE FUNCTION append(seen bigint, added bytea) RETURNS SETOF minimal
LANGUAGE plpgsql SET enable_seqscan = off AS $$ BEGIN
    PERFORM pg_advisory_xact_lock(1);
    INSERT INTO minimal SELECT max(at) + 1, added FROM minimal;
    RETURN QUERY SELECT * FROM minimal WHERE at > seen ORDER BY at;
END $$
"""
# The frame types and flags of HTTP/2 (RFC 9113).
_DATA, _HEADERS, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 4, 6, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4

Append = Callable[[bytes], Iterator[bytes]]
"""Appends a record, and returns the unread records, which the caller reads up to its own."""


def _postgres(url: str, host: int) -> Append:
    seen = bytes(8)

    def append(record: bytes) -> Iterator[bytes]:
        nonlocal seen
        rows = connection.exec_prepared(b"append", [seen, record], [1, 1], 1)  # all binary
        assert rows.ntuples, rows.error_message
        seen = rows.get_value(rows.ntuples - 1, 0) or seen
        return (rows.get_value(one, 1) or b"" for one in range(rows.ntuples))

    connection = pq.PGconn.connect(url.encode())
    if host == 0:
        connection.exec_(_SCHEMA)
    connection.prepare(b"append", b"SELECT * FROM append($1, $2)")
    return append


def _dial(url: str, host: int) -> tuple[Callable[[bytes], None], BinaryIO]:
    """Connect each host to another of the URL's servers."""
    name, port = urlsplit(url).netloc.split(",")[host].split(":")
    connection = socket.create_connection((name, int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection.sendall, connection.makefile("rb")


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + body


def _etcd(url: str, host: int) -> Append:
    def call(path: bytes, request: Any, flags: int) -> None:
        # In HPACK: POST, http, the path, an authority and the content type.
        headers = b"\x83\x86\x04%c%b\x01\x01x\x0f\x10\x10application/grpc" % (len(path), path)
        message, stream = request.SerializeToString(), next(streams)
        data = _frame(_DATA, flags, stream, len(message).to_bytes(5) + message)
        send(_frame(_HEADERS, _END_HEADERS, stream, headers) + data)

    def watch_responses() -> Iterator[Any]:
        unread = b""
        while True:
            size, kind, flags, stream = struct.unpack(">3sBBI", file.read(9))
            body = file.read(int.from_bytes(size))
            if kind in (_SETTINGS, _PING) and not flags & _ACK:
                send(_frame(kind, _ACK, 0, body if kind == _PING else b""))
            elif kind == _DATA and stream == 1:
                unread += body
                while len(unread) >= (end := 5 + int.from_bytes(unread[1:5])):
                    yield pb.WatchResponse.FromString(unread[5:end])
                    unread = unread[end:]

    def append(record: bytes) -> Iterator[bytes]:
        put = pb.PutRequest(key=b"minimal/" + os.urandom(8), value=record)
        call(b"/etcdserverpb.KV/Put", put, _END_STREAM)
        return records

    (send, file), streams = _dial(url, host), count(1, 2)
    window = (1 << 30).to_bytes(4)  # for the streams and the connection; no run exhausts it
    send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    send(_frame(_SETTINGS, 0, 0, b"\0\4" + window) + _frame(_WINDOW_UPDATE, 0, 0, window))
    watch = pb.WatchRequest(create_request={"key": b"minimal/", "range_end": b"minimal0"})
    call(b"/etcdserverpb.Watch/Watch", watch, 0)
    next(responses := watch_responses())  # confirms the watch
    records = (event.kv.value for response in responses for event in response.events)
    return append


def _nats(url: str, host: int) -> Append:
    def publish(subject: bytes, data: bytes) -> None:
        send(b"PUB %b replies%d %d\r\n%b\r\n" % (subject, host, len(data), data))

    def messages(subscription: bytes) -> Iterator[bytes]:
        while True:
            verb, *words = file.readline().split()
            if verb == b"PING":
                send(b"PONG\r\n")
            elif verb == b"MSG":
                body = file.read(int(words[-1]) + 2)[:-2]
                if words[1] == subscription:
                    yield body

    def create(kind: bytes, **request: object) -> None:
        while True:  # the servers refuse until the new stream has a leader
            publish(b"$JS.API.%b.CREATE.minimal" % kind, json.dumps(request).encode())
            if "error" not in json.loads(next(messages(b"1"))):
                return
            time.sleep(0.2)

    def append(record: bytes) -> Iterator[bytes]:
        publish(b"minimal", record)
        return messages(b"2")

    send, file = _dial(url, host)
    send(b'CONNECT {"verbose":false}\r\nSUB replies%d 1\r\nSUB records%d 2\r\n' % (host, host))
    if host == 0:
        create(b"STREAM", name="minimal", num_replicas=3)
    consumer = {"ack_policy": "none", "mem_storage": True, "num_replicas": 1}
    consumer["deliver_subject"] = f"records{host}"
    create(b"CONSUMER", stream_name="minimal", config=consumer)
    return append


class _Host:
    """Applies the commands of all hosts to a dict. Several callers share a record."""

    def __init__(self, append: Append, number: int) -> None:
        self._append, self._rows = append, rows_of(KEYS)
        self._record_ids = count(number << 32)
        self._waiting = SimpleQueue[tuple[bytes, SimpleQueue[None], int]]()
        threading.Thread(target=self._commit_groups, daemon=True).start()

    def write(self, callers: int, _: int) -> None:
        command = b"%b=%b" % (next_key(KEYS), VALUE)
        if callers == 1:
            self._commit([command])
        else:
            done: SimpleQueue[None] = SimpleQueue()
            self._waiting.put((command, done, callers))
            done.get()

    def _commit(self, commands: list[bytes]) -> None:
        own = b"\n".join([b"%d" % next(self._record_ids), *commands])
        for record in self._append(own):
            self._rows.update(one.partition(b"=")[::2] for one in record.split(b"\n")[1:])
            if record == own:
                return

    def _commit_groups(self) -> None:
        while True:
            [(_, _, callers)] = group = [self._waiting.get()]
            with suppress(Empty):
                while len(group) < callers:
                    group.append(self._waiting.get(timeout=_GATHER_S))
            self._commit([command for command, _, _ in group])
            for _, done, _ in group:
                done.put(None)


def serve_minimal(pipe: Pipe, log: str, url: str, number: int) -> None:
    """Answer the requests for writes and CPU time as `serve_ours` does. Host 0 creates the log."""
    host = _Host({"etcd": _etcd, "postgres": _postgres, "nats": _nats}[log](url, number), number)
    pipe.send(None)
    for callers, round_s in iter(pipe.recv, None):
        if callers == "cpu":
            pipe.send(time.process_time())
        else:
            pipe.send(in_threads(partial(host.write, callers), callers, round_s))
