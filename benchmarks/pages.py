"""The CPU time of an etcd client's list in pages, and in one request: `python -m benchmarks pages`.

The client lists a prefix over gRPC as kube-apiserver does: each page starts just after the last key
of the page before it, at the revision of the first. The time is that of the node's process alone.
"""

from __future__ import annotations

import asyncio
import random
import re
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from benchmarks.measure import ROUNDS, report, spread
from dengine_sm._rpc import Channel, Limits
from dengine_sm._rpc.etcd import pb

_BACKENDS = ("rocksdb", "sqlite", "memory")
_SIZES = (20_000, 200_000)
_PAGE_KEYS = 500
_VALUE_BYTES = 500
_PUTS_AT_ONCE = 125
_KEYS_PER_ROUND = 200_000
"""A round lists a small prefix several times, since CPU time is counted in steps of 10 ms."""
_PREFIX = b"/registry/pods/"
_END = b"/registry/pods0"
_LIMITS = Limits(message_bytes=1 << 28, connection_bytes=1 << 30, total_bytes=1 << 30)


@contextmanager
def _node(directory: Path, backend: str) -> Iterator[tuple[psutil.Process, str]]:
    """Yield the process and the address of a new node."""
    command = [sys.executable, "-m", "dengine_sm.cli", "run", "--target", str(directory)]
    command += ["--backend", backend, "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None
            address = re.search(r"127\.0\.0\.1:\d+", node.stdout.readline())
            if address is None:
                raise RuntimeError(f"the node on {backend} has not started")
            yield psutil.Process(node.pid), address[0]
        finally:
            node.kill()


async def _load(channel: Channel, size: int) -> None:
    values = random.Random(0)
    for first in range(0, size, _PUTS_AT_ONCE):
        request = pb.TxnRequest()
        for number in range(first, first + _PUTS_AT_ONCE):
            put = request.success.add().request_put
            put.key = b"%s%07d" % (_PREFIX, number)
            put.value = values.randbytes(_VALUE_BYTES)
        await channel.call("/etcdserverpb.KV/Txn", request.SerializeToString())


async def _list(channel: Channel, size: int, limit: int) -> None:
    request = pb.RangeRequest(key=_PREFIX, range_end=_END, limit=limit)
    left = size
    while left:
        encoded = await channel.call("/etcdserverpb.KV/Range", request.SerializeToString())
        page = pb.RangeResponse.FromString(encoded)
        assert page.count == left

        left -= len(page.kvs)
        request.key = page.kvs[-1].key + b"\0"
        request.revision = request.revision or page.header.revision


async def _cpu_s_per_list(node: psutil.Process, channel: Channel, size: int, limit: int) -> float:
    lists = _KEYS_PER_ROUND // size
    before_s = sum(node.cpu_times()[:2])
    for _ in range(lists):
        await _list(channel, size, limit)
    return float(sum(node.cpu_times()[:2]) - before_s) / lists


async def _measure(node: psutil.Process, address: str, size: int) -> dict[str, str]:
    paged_s: list[float] = []
    whole_s: list[float] = []
    async with Channel(address, limits=_LIMITS) as channel:
        await _load(channel, size)
        for _ in range(ROUNDS):
            paged_s.append(await _cpu_s_per_list(node, channel, size, _PAGE_KEYS))
            whole_s.append(await _cpu_s_per_list(node, channel, size, 0))

    return {
        "In pages": f"{statistics.median(paged_s) * 1000:,.0f} ms",
        "In one request": f"{statistics.median(whole_s) * 1000:,.0f} ms",
        "Ratio": spread([paged / whole for paged, whole in zip(paged_s, whole_s, strict=True)]),
    }


def run(root: Path) -> None:
    """Print a row for each backend and each size of the prefix."""
    for backend in _BACKENDS:
        for size in _SIZES:
            with _node(root / f"{backend}-{size}", backend) as (node, address):
                cells = asyncio.run(_measure(node, address, size))
            report("pages", f"{backend}, {size:,} keys", cells)
