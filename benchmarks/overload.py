"""Offers a service 0.5 to 10 times the calls that it can run, and counts the answers.

    python -m benchmarks.overload [WORKLOAD...] [--loads 0.5 1 3 10] [--seconds 10]

Calls arrive at random, whether or not earlier ones have their answers. A call takes 20 ms on
average, and `timeout_s` is 2. Commands sleep, so that the callers do not take their processor, and
queries compute. The capacity is the rate that eight callers get who each wait for their answer.

The count begins once the overload has settled: one `timeout_s` after the first shed call, and at
the latest after 40 s. "Back to normal" is the time from the end of the load until a new call is
answered within a tenth of `timeout_s`. Each run also prints how much its callers' peak memory grew
during the count.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.measure import Pipe, command_line, in_new_process, peak_mib, process, report
from dengine_sm import (
    DEngineError,
    Machine,
    SimpleStateMachine,
    command,
    connect,
    connect_async,
    query,
)
from dengine_sm._connect.target import socket_of
from dengine_sm.client import Client

COST_MS, TIMEOUT_S, SETTLE_S = 20, 2.0, 40.0
Send = Callable[[], Awaitable[object]]


def compute(cost_ms: int) -> None:
    end_s = time.thread_time() + cost_ms / 1000
    while time.thread_time() < end_s:
        sum(range(1000))


class Typed(Machine):
    count: int = 0

    @command
    def write(self, cost_ms: int) -> None:
        time.sleep(cost_ms / 1000)
        self.count += 1

    @query
    def read(self, cost_ms: int) -> None:
        compute(cost_ms)


class Custom(SimpleStateMachine):
    snapshot_format = "overload/1"

    def apply(self, command: bytes) -> None:
        time.sleep(int(command) / 1000)

    def query(self, query: bytes) -> bytes:
        compute(int(query))
        return b""

    def save(self, path: Path) -> None:
        path.write_text("")

    def load(self, path: Path) -> None:
        pass


class Workload(NamedTuple):
    title: str
    machine: Any
    method: str = "execute"
    workers: int = 0
    """How many connections call a node in another process; 0 for one that runs the node itself."""
    is_blocking: bool = False
    is_client: bool = False
    costs_ms: tuple[int, ...] = (COST_MS,)


WORKLOADS = {
    "commands": Workload("custom commands", Custom),
    "mixed": Workload("custom commands of 10 or 110 ms", Custom, costs_ms=(10,) * 9 + (110,)),
    "workers": Workload("`Machine` commands, 3 blocking workers", Typed, "execute", 3, True),
    "server": Workload("`Machine` commands of a `Client`", Typed, "execute", 1, is_client=True),
    "queries": Workload("custom queries", Custom, "query"),
    "typed-queries": Workload("`Machine` queries", Typed, "query"),
}


def serve(pipe: Pipe, machine: Any, data: Path) -> None:
    logging.disable(logging.WARNING)
    with connect(machine, data).serve():
        pipe.send(None)
        pipe.recv()


@asynccontextmanager
async def service(workload: Workload, data: Path) -> AsyncIterator[Send]:
    """Start a service, and yield a function that makes one call."""
    machine, rng, callers = workload.machine, random.Random(1), list[Any]()

    def send() -> Awaitable[object]:
        if not costs_ms:  # each cost comes equally often, so that the capacity holds
            costs_ms.extend(rng.sample(workload.costs_ms * 5, len(workload.costs_ms) * 5))
        call, cost_ms = getattr(rng.choice(callers), workload.method), costs_ms.pop()
        typed = Typed.read if workload.method == "query" else Typed.write
        args = (typed, cost_ms) if machine is Typed else (b"%d" % cost_ms,)
        return (
            asyncio.wrap_future(threads.submit(call, *args))
            if workload.is_blocking
            else call(*args)
        )

    async with AsyncExitStack() as stack:
        threads, costs_ms = stack.enter_context(ThreadPoolExecutor(2000)), list[int]()
        if workload.workers:
            stack.enter_context(process(data.parent / "cache", serve, machine, data))
        for _ in range(workload.workers or 1):
            if workload.is_client:
                client = Client(f"unix:{socket_of(data)}", timeout_s=TIMEOUT_S)
                callers.append(await stack.enter_async_context(client))
            elif workload.is_blocking:
                callers.append(
                    stack.enter_context(connect(machine, data, timeout_s=TIMEOUT_S).serve())
                )
            else:
                serving = connect_async(machine, data, timeout_s=TIMEOUT_S).serve()
                callers.append(await stack.enter_async_context(serving))
        yield send


async def outcome_of(send: Send) -> str:
    try:
        await send()
    except DEngineError as exc:
        if not getattr(exc, "outcome_known", False):
            return "unknown"
        return "shed" if "overloaded" in str(exc) else "timed out"
    return "answered"


async def capacity_of(send: Send) -> float:
    async def caller() -> None:
        for _ in calls:
            await send()

    calls, began_s = iter(range(100)), time.monotonic()
    await asyncio.gather(*(caller() for _ in range(8)))
    return 100 / (time.monotonic() - began_s)


async def offer(send: Send, load: float, seconds: float) -> dict[str, float]:
    """Offer a multiple of the capacity, and return the figures of the settled time."""
    capacity, rng = await capacity_of(send), random.Random(2)
    outcomes, running = Counter[str](), set[asyncio.Task[str]]()
    began_s = next_s = time.monotonic()

    async def arrive(for_s: float, until: str = "") -> float:
        nonlocal next_s
        from_s = time.monotonic()
        while (now_s := time.monotonic()) < from_s + for_s and not outcomes[until]:
            while next_s <= now_s:
                running.add(task := asyncio.create_task(outcome_of(send)))
                task.add_done_callback(lambda done: outcomes.update([done.result()]))
                task.add_done_callback(running.discard)
                next_s += rng.expovariate(load * capacity)
            await asyncio.sleep(next_s - now_s)
        return now_s - from_s

    if load > 1:
        await arrive(SETTLE_S, until="shed")
    await arrive(TIMEOUT_S)
    outcomes.clear()
    settled_s, before_mib = time.monotonic() - began_s, peak_mib()
    took_s = await arrive(seconds)
    figures = {
        "capacity": capacity,
        "answered": outcomes["answered"] / took_s / capacity,
        "unknown": outcomes["unknown"] / max(1, outcomes.total()),
        "settled_s": settled_s,
        "grown_mib": peak_mib() - before_mib,
    }
    ended_s = time.monotonic()
    while (sent_s := time.monotonic()) < ended_s + SETTLE_S:
        if await outcome_of(send) == "answered" and time.monotonic() - sent_s < TIMEOUT_S / 10:
            break
    await asyncio.gather(*running)
    return figures | {"normal_s": sent_s - ended_s}


def measure(workload: Workload, data: Path, load: float, seconds: float) -> dict[str, float]:
    async def run() -> dict[str, float]:
        async with service(workload, data) as send:
            return await offer(send, load, seconds)

    logging.disable(logging.WARNING)
    return asyncio.run(run())


def main() -> None:
    """Measure the workloads that the command line names, or all."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overload", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="WORKLOAD", help=", ".join(WORKLOADS))
    parser.add_argument("--loads", nargs="+", type=float, default=[0.5, 1, 3, 10])
    parser.add_argument("--seconds", type=float, default=10, help="how long to count")
    with command_line(parser) as (folder, options):
        for name in options.names or WORKLOADS:
            runs, cells = [], {}
            for load in options.loads:
                data = folder / f"{name}-{load}"
                runs.append(
                    run := in_new_process(measure, WORKLOADS[name], data, load, options.seconds)
                )
                print(name, load, {key: round(one, 2) for key, one in run.items()}, flush=True)
                cells[f"{load:g}\N{MULTIPLICATION SIGN}"] = f"{run['answered']:.0%}"
            worst = {key: max(run[key] for run in runs) for key in runs[0]}
            cells["Unknown"] = f"{worst['unknown']:.1%}"
            cells["Settled after"] = f"{worst['settled_s']:.0f} s"
            cells["Back to normal"] = f"{worst['normal_s']:.1f} s"
            report("overload", WORKLOADS[name].title, cells)


if __name__ == "__main__":
    main()
