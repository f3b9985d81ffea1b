"""Starts a node or a member of etcd on a free port, and reads the CPU time of its process."""

from __future__ import annotations

import ctypes
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TypeAlias

import grpc
from google.protobuf.message import Message

from benchmarks.costs.bench import Bench
from dengine_sm._rpc.etcd import pb

Pair: TypeAlias = tuple[bytes, bytes]

_PUTS_PER_TRANSACTION = 100
_START_S = 120
_IDLE_S = 0.1
_IDLE_SHARE = 0.03
"""The share of a core below which a server counts as idle."""
_CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
]


class Server:
    """A running server, with a client of etcd's API."""

    def __init__(self, address: str, pid: int, channel: grpc.Channel) -> None:
        self.address = address
        self.channel = channel

        # The times in /proc grow in steps of 10 ms, which is too coarse.
        clock = ctypes.c_int()
        if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
            raise ProcessLookupError(f"the server at {address} has ended")
        self._clock = clock.value

    def cpu_s_of(self, work: Callable[[], object]) -> float:
        """Return the CPU time that the server spends on `work`, but not on its start."""
        self.wait_until_idle()
        began_s = time.clock_gettime(self._clock)
        work()
        return time.clock_gettime(self._clock) - began_s

    def wait_until_idle(self) -> None:
        while True:
            began_s = time.clock_gettime(self._clock)
            time.sleep(_IDLE_S)
            if time.clock_gettime(self._clock) - began_s < _IDLE_S * _IDLE_SHARE:
                return

    def _call(self, method: str, request: Message) -> bytes:
        call = self.channel.unary_unary(f"/etcdserverpb.KV/{method}")
        return call(request.SerializeToString(), timeout=_START_S)

    def range(self, key: bytes, end: bytes = b"", **options: int) -> pb.RangeResponse:
        request = pb.RangeRequest(key=key, range_end=end, **options)
        return pb.RangeResponse.FromString(self._call("Range", request))

    def put(self, key: bytes, value: bytes) -> None:
        self._call("Put", pb.PutRequest(key=key, value=value))

    def put_all(self, pairs: Sequence[Pair]) -> None:
        for first in range(0, len(pairs), _PUTS_PER_TRANSACTION):
            transaction = pb.TxnRequest()
            for key, value in pairs[first : first + _PUTS_PER_TRANSACTION]:
                transaction.success.add(request_put=pb.PutRequest(key=key, value=value))
            self._call("Txn", transaction)


def _free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def _serving(bench: Bench, address: str, *words: object) -> Iterator[Server]:
    with bench.start(*words) as process:
        try:
            with grpc.insecure_channel(address, _CHANNEL_OPTIONS) as channel:
                grpc.channel_ready_future(channel).result(_START_S)
                yield Server(address, process.pid, channel)
        finally:
            process.terminate()


def node(bench: Bench, data: Path, *options: str) -> AbstractContextManager[Server]:
    """Run `dengine-sm run` with further options during a block."""
    address = _free_address()
    words = bench.cli, "run", "--target", data, "--listen", address, *options
    return _serving(bench, address, *words)


def etcd(bench: Bench, data: Path) -> AbstractContextManager[Server]:
    """Run one member of etcd during a block."""
    address = _free_address()
    urls = {
        "--listen-client-urls": address,
        "--advertise-client-urls": address,
        "--listen-peer-urls": _free_address(),
    }
    flags = [f"{flag}=http://{its_address}" for flag, its_address in urls.items()]
    return _serving(bench, address, "etcd", "--data-dir", data, *flags)


@contextmanager
def _with_one_key(server: AbstractContextManager[Server]) -> Iterator[Server]:
    with server as running:
        running.put(b"a", b"1")
        running.range(b"a")
        yield running


def new_node(bench: Bench) -> AbstractContextManager[Server]:
    """Run a node that has answered its first calls, and has only the key `a`."""
    return _with_one_key(node(bench, bench.new_path("node")))


def new_etcd(bench: Bench) -> AbstractContextManager[Server]:
    """Run a member of etcd that has answered its first calls, and has only the key `a`."""
    return _with_one_key(etcd(bench, bench.new_path("etcd")))
