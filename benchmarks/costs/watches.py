"""The rows of watches. A size counts watches, and only the server's time is measured."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from functools import partial
from queue import SimpleQueue
from typing import TypeAlias

from benchmarks.costs import servers
from benchmarks.costs.bench import Bench, Row
from benchmarks.costs.servers import Server
from dengine_sm._rpc.etcd import pb

Work: TypeAlias = Callable[[Server, int], float]
"""Opens a given number of watches, and returns the server's CPU time for the measured part."""
Start: TypeAlias = Callable[[Bench], AbstractContextManager[Server]]

_PUTS = 200
_SLOW_WRITES = 50
_PAUSE_S = 0.02
"""The pause after a slow write, so that a server cannot check its queries once for many writes."""
_WRITTEN_KEY = b"device/written"
_MOST_ON_ONE_STREAM = 20_000
_MOST_STREAMS = 100
_MOST_QUERIES = 900
"""Each watched query takes one of the 1,000 streams of a connection."""


class _Stream:
    """One stream of etcd's service Watch."""

    def __init__(self, server: Server) -> None:
        self._requests: SimpleQueue[pb.WatchRequest | None] = SimpleQueue()
        begin = server.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            pb.WatchRequest.SerializeToString,
            pb.WatchResponse.FromString,
        )
        self._responses = begin(iter(self._requests.get, None))

    def _send(self, requests: Sequence[pb.WatchRequest]) -> list[pb.WatchResponse]:
        for request in requests:
            self._requests.put(request)
        return [next(self._responses) for _ in requests]

    def open(self, watches: Sequence[pb.WatchCreateRequest]) -> list[int]:
        """Open watches, and return their ids."""
        responses = self._send([pb.WatchRequest(create_request=watch) for watch in watches])
        assert not any(response.canceled for response in responses)
        return [response.watch_id for response in responses]

    def cancel(self, watch_ids: Sequence[int]) -> None:
        cancels = [pb.WatchCancelRequest(watch_id=watch_id) for watch_id in watch_ids]
        responses = self._send([pb.WatchRequest(cancel_request=cancel) for cancel in cancels])
        assert all(response.canceled for response in responses)

    def wait_for_event(self) -> None:
        assert next(self._responses).events

    def close(self) -> None:
        self._requests.put(None)
        self._responses.cancel()


def _watching_the_writes(server: Server) -> closing[_Stream]:
    stream = _Stream(server)
    stream.open([pb.WatchCreateRequest(key=_WRITTEN_KEY)])
    return closing(stream)


def _of_keys(count: int) -> list[pb.WatchCreateRequest]:
    return [pb.WatchCreateRequest(key=b"device/%d" % number) for number in range(count)]


def _of_prefixes(count: int) -> list[pb.WatchCreateRequest]:
    return [
        pb.WatchCreateRequest(key=b"device/%d/" % number, range_end=b"device/%d0" % number)
        for number in range(count)
    ]


def _write(server: Server, streams: Sequence[_Stream]) -> None:
    for _ in range(_PUTS):
        server.put(_WRITTEN_KEY, b"value")
        for stream in streams:
            stream.wait_for_event()


def _opening(server: Server, size: int) -> float:
    with _watching_the_writes(server), closing(_Stream(server)) as stream:
        return server.cpu_s_of(partial(stream.open, _of_keys(size)))


def _cancelling(server: Server, size: int) -> float:
    with closing(_Stream(server)) as stream:
        watch_ids = stream.open(_of_prefixes(size))
        return server.cpu_s_of(partial(stream.cancel, watch_ids[::-1]))


def _writing_beside(
    watches_of: Callable[[int], list[pb.WatchCreateRequest]], server: Server, size: int
) -> float:
    with _watching_the_writes(server) as busy, closing(_Stream(server)) as idle:
        idle.open(watches_of(size))
        return server.cpu_s_of(partial(_write, server, [busy]))


def _writing_to_streams(server: Server, size: int) -> float:
    with ExitStack() as stack:
        streams = [stack.enter_context(_watching_the_writes(server)) for _ in range(size)]
        return server.cpu_s_of(partial(_write, server, streams))


def _in(start: Start, work: Work, bench: Bench, size: int) -> float:
    with start(bench) as server:
        return work(server, size)


def _beside_etcd(name: str, work: Work, largest_size: int = _MOST_ON_ONE_STREAM) -> Row:
    ours = partial(_in, servers.new_node, work)
    theirs = partial(_in, servers.new_etcd, work)
    return Row(name, ours, "etcd", theirs, largest_size=largest_size, needs=["etcd"])


def _writing_beside_queries(bench: Bench, size: int) -> float:
    with servers.node(bench, bench.new_path("shop"), "--machine", "shop:Shop") as server:
        words = bench.program("watched_queries", server.address, size, _SLOW_WRITES, _PAUSE_S)
        with bench.start(*words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
            assert client.stdin is not None
            assert client.stdout is not None
            assert client.stdout.readline(), "the client has not opened its watches"

            def write() -> None:
                print(file=client.stdin, flush=True)
                assert client.stdout.readline(), "the client has not written"
                server.wait_until_idle()

            return server.cpu_s_of(write)


def _writing_slowly(server: Server, size: int) -> float:
    """Write as `watched_queries.py` does, but beside watches of keys."""

    def write() -> None:
        for _ in range(_SLOW_WRITES):
            server.put(_WRITTEN_KEY, b"value")
            time.sleep(_PAUSE_S)

    with closing(_Stream(server)) as idle:
        idle.open(_of_keys(size))
        return server.cpu_s_of(write)


def rows() -> Iterator[Row]:
    yield _beside_etcd("watches, opening", _opening)
    yield _beside_etcd("watches, cancelling", _cancelling)
    yield _beside_etcd("watches of keys, idle", partial(_writing_beside, _of_keys))
    yield _beside_etcd("watches of prefixes, idle", partial(_writing_beside, _of_prefixes))
    yield _beside_etcd("watches of one key, a stream each", _writing_to_streams, _MOST_STREAMS)

    of_keys = _beside_etcd("watches of queries, idle", _writing_slowly, _MOST_QUERIES)
    yield of_keys._replace(ours=_writing_beside_queries)
