"""Record the streams of the installed release: `python record.py RELEASE.tar.xz`.

The archive has one server's store, and for each stream the data directory of its node.
Recorded archives never change.
"""

import asyncio
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from unittest import mock

import nats

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection, SnapshotSection
from dengine_sm.kv import CompareAndSwap, Delete, Put, encode_command

CENTURY_MS = 100 * 365 * 86_400_000


async def fill(node, part):
    session = await node.open_session()
    commands = [
        Put(b"key/%d" % part, b"value"),
        Put(b"deleted", b"x"),
        Delete(b"deleted"),
        Put(b"expired", b"x", ttl_ms=1),
        Put(b"century/%d" % part, b"x", ttl_ms=CENTURY_MS),
        Put(b"session/%d" % part, b"%d" % session.session_id),
        Put(b"stock", b"7"),
    ]
    await node.propose_many([encode_command(command) for command in commands])
    await asyncio.sleep(0.2)
    assert (await session.propose(CompareAndSwap(b"stock", b"7", b"6"))).succeeded


async def write(ports, stream, parts, has_snapshots):
    options = {"servers": ports["nats"], "monitoring": ports["monitoring"], "replicas": 1}
    log = LogSection(engine="nats", options={**options, "stream": stream, "max_bytes": 64 << 20})
    is_first = "keep_log_entries" in SnapshotSection.__annotations__
    snapshot = SnapshotSection(keep_log_entries=1) if is_first else SnapshotSection()
    config = NodeConfig(node=NodeSection(data_dir=Path(stream)), log=log, snapshot=snapshot)
    async with NodeBuilder(config).build() as node, await nats.connect(ports["nats"]) as client:
        for part in range(parts):
            if part and has_snapshots:
                await node.take_snapshot()
            subject = f"dengine.{stream}.log" if is_first else f"{stream}.log.x"
            await client.jetstream().publish(subject, b"a stray message")
            await fill(node, part)


def main(archive):
    Path("nats.conf").write_text(
        'listen: "127.0.0.1:-1"\nhttp: "127.0.0.1:-1"\nports_file_dir: "."\n'
        'jetstream { store_dir: "server-0", sync_interval: always }\n'
    )
    streams = {"dengine": (3, True), "unpurged": (3, False), "empty": (0, False)}
    with subprocess.Popen(["nats-server", "-c", "nats.conf"]) as server:
        try:
            while not (text := "".join(one.read_text() for one in Path().glob("*.ports"))):
                time.sleep(0.1)
            for stream, arguments in streams.items():
                asyncio.run(write(json.loads(text), stream, *arguments))
        finally:
            server.terminate()
    with tarfile.open(archive, "x:xz") as tar:
        for name in ("server-0", *streams):
            tar.add(
                name, filter=lambda one: one.replace(uid=0, gid=0, uname="", gname="", deep=False)
            )


if __name__ == "__main__":
    target = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as work, mock.patch("socket.gethostname", lambda: "host"):
        os.chdir(work)
        main(target)
