"""How long writes pause while each of three NATS servers is restarted in turn.

    python benchmarks/nats_restart.py [--rounds 2] [--signal TERM]

Three nodes each put one key after the other. A pause is the longest put on any of them, from the
signal until a second after the server is healthy again.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import subprocess
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NoReturn

from dengine_sm_nats._local import configure_server, local_options, start_server
from dengine_sm_nats.servers import monitor

from dengine_sm.config import LogSection, NodeConfig, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node import Node, NodeBuilder


async def write(node: Node, took_s: list[float]) -> NoReturn:
    """Put keys, and note how long each takes."""
    while True:
        began_s = time.monotonic()
        await node.propose(encode_command(Put(b"key", b"value")))
        took_s.append(time.monotonic() - began_s)
        await asyncio.sleep(0.02)


async def until_healthy(address: str) -> None:
    """Wait until a server has caught up."""
    while (await asyncio.to_thread(monitor, address, "/healthz")).get("status") != "ok":
        await asyncio.sleep(0.1)


def roles(address: str) -> str:
    """Return what a server leads."""
    told = monitor(address, "/jsz?streams=true")
    name = monitor(address, "/varz")["server_name"]
    streams = [one for account in told["account_details"] for one in account["stream_detail"]]
    led = [one["name"] for one in streams if one["cluster"].get("leader") == name]
    return ", ".join(led + ["metadata"] * (told["meta_cluster"].get("leader") == name)) or "nothing"


async def measure(directory: Path, port: int, rounds: int, stop: signal.Signals) -> None:
    """Print the pause of every restart."""
    configs = [configure_server(directory, number, 3, port) for number in range(3)]
    options = local_options(port)
    servers: list[subprocess.Popen[bytes]] = []
    async with AsyncExitStack() as stack:
        stack.callback(lambda: [(one.kill(), one.wait()) for one in servers])
        for config in configs:
            with config.open("a") as file:
                file.write('lame_duck_grace_period: "1s"\nlame_duck_duration: "30s"\n')
            servers.append(start_server(config))
        log, nodes = LogSection("nats", {**options, "max_bytes": 64 << 20}), []
        for name in "abc":
            builder = NodeBuilder(NodeConfig(node=NodeSection(data_dir=directory / name), log=log))
            nodes.append(await stack.enter_async_context(builder.build()))
        took_s: list[float] = []
        async with asyncio.TaskGroup() as group:
            writers = [group.create_task(write(node, took_s)) for node in nodes]
            for number in [0, 1, 2] * rounds:
                address = options["monitoring"][number]
                await until_healthy(address)
                leads = await asyncio.to_thread(roles, address)
                took_s.clear()
                servers[number].send_signal(stop)
                await asyncio.to_thread(servers[number].wait)
                await asyncio.sleep(1.5)
                servers[number] = start_server(configs[number])
                await until_healthy(address)
                await asyncio.sleep(1)
                await asyncio.gather(*(node.read(b"key") for node in nodes))
                print(f"server {number}: paused {max(took_s):.2f} s; it led {leads}", flush=True)
            for writer in writers:
                writer.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--port", type=int, default=24800)
    parser.add_argument(
        "--signal", choices=["TERM", "USR2"], default="TERM", help="USR2: lame duck"
    )
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        stop = signal.Signals[f"SIG{given.signal}"]
        asyncio.run(measure(Path(folder), given.port, given.rounds, stop))
