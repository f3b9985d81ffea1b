"""The processes of `soak.py`: the workers of the service, and a client that keeps reconnecting.

Each answers a `Request` on its pipe with its `Progress`, and ends at None.
"""

from __future__ import annotations

import gc
import logging
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Literal

from benchmarks import soak_machine
from benchmarks.soak_limits import shrink_fixed_caches
from benchmarks.soak_machine import ORDERS, Ledger, Shop, new_note
from dengine_sm import Connection, connect
from dengine_sm.config import NodeConfig
from dengine_sm.errors import ClientError

Request = Literal["start", "progress", "stop", "ledger"]

_REPEAT_EVERY = 10
_WATCH_EVERY = 20
_CLIENT_EVERY_S = 20.0

logger = logging.getLogger("soak")


@dataclass
class Progress:
    pid: int
    acknowledged: int = 0
    resent: int = 0
    """How often the writer has sent a command again, because its call had failed."""
    watched_receipts: int | None = None
    python_blocks: int = 0
    ledger: Ledger | None = None
    failure: str = ""


class _Writer:
    """Numbers its commands, and sends each until it is acknowledged."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.progress = Progress(os.getpid())

    def write(self, shop: Connection[Shop]) -> None:
        """Send the next command. Every second one has an idempotency key."""
        sequence = self.progress.acknowledged + 1
        arguments = self._name, sequence, new_note()
        caller = shop if sequence % 2 else shop.once(f"{self._name}/{sequence}")

        while True:
            try:
                caller.execute(Shop.place, *arguments)
                if sequence % _REPEAT_EVERY == 0:  # the key must keep this from running
                    caller.execute(Shop.place, *arguments)
                break
            except ClientError as exc:
                if exc.is_lasting:
                    raise
                logger.warning("command %d is sent again: %s", sequence, exc)
                self.progress.resent += 1

        self.progress.acknowledged = sequence


def _thread(work: Callable[[], None], progress: Progress) -> threading.Thread:
    """Return a thread whose failure ends the soak."""

    def run() -> None:
        try:
            work()
        except Exception as exc:
            logger.exception("a thread has failed")
            progress.failure = repr(exc)

    return threading.Thread(target=run, daemon=True)


def _answer(
    pipe: Pipe,
    progress: Progress,
    step: Callable[[], None],
    interval_s: float,
    ledger: Callable[[], Ledger],
    measuring: AbstractContextManager[object],
) -> None:
    """Answer the requests, and call `step` at each interval between "start" and "stop".

    Each answer is sent within `measuring`, and the parent measures the process right after it.
    """
    stopped = threading.Event()

    def repeat() -> None:
        due_s = time.monotonic()
        while not stopped.wait(due_s - time.monotonic()):
            step()
            due_s = max(due_s + interval_s, time.monotonic() - 1)  # a stall causes no long burst

    load = _thread(repeat, progress)
    pipe.send(None)

    for request in iter(pipe.recv, None):
        if request == "start":
            load.start()
        elif request == "stop":
            stopped.set()
            load.join()
        elif request == "ledger":
            progress.ledger = ledger()

        with measuring:
            progress.python_blocks = sys.getallocatedblocks()
            pipe.send(progress)


def _prepare(name: str, full_caches: bool) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # at Ctrl-C, the parent ends this process

    handler = logging.StreamHandler()
    handler.addFilter(lambda record: soak_machine.FLAKY not in handler.format(record))
    logging.basicConfig(format=f"{name}: %(levelname)s %(message)s", handlers=[handler])

    if not full_caches:
        shrink_fixed_caches()


def serve(pipe: Pipe, name: str, full_caches: bool, config: NodeConfig, rate: float) -> None:
    """Run a worker of the service, which writes, queries and watches."""
    _prepare(name, full_caches)
    writer = _Writer(name)
    progress = writer.progress

    def step() -> None:
        writer.write(shop)
        shop.query(Shop.order, random.randrange(ORDERS))

        if progress.acknowledged % _WATCH_EVERY == 0:
            with closing(shop.watch(Shop.orders_of, progress.acknowledged)) as short_watch:
                next(short_watch)

    def watch() -> None:
        for receipts in shop.watch(Shop.receipt_count):
            progress.watched_receipts = receipts

    shop = connect(Shop, config)
    soak_machine.service = shop

    with shop, shop.serve():
        if shop.query(Shop.ledger).orders < ORDERS:
            shop.execute_many(Shop.stock, [(new_note(),) for _ in range(ORDERS)])

        _thread(watch, progress).start()
        _answer(pipe, progress, step, 1 / rate, lambda: shop.query(Shop.ledger), nullcontext())
        logging.disable()  # closing the connection ends the watch with an error


def visit(pipe: Pipe, name: str, full_caches: bool, where: Path | str) -> None:
    """Connect for one command, as a cron job does, and then for one query, as a report does."""
    _prepare(name, full_caches)
    writer = _Writer(name)

    # The client is measured between its visits. An open connection would pass for growth whenever
    # a busy computer makes the visits longer.
    visiting = threading.Lock()

    def report() -> Ledger:
        with connect(Shop, where, readonly=True) as shop:
            return shop.query(Shop.ledger)

    def step() -> None:
        with visiting:
            with connect(Shop, where) as shop:
                writer.write(shop)
            report()
            gc.collect()  # a real job would exit, and closed connections must not pass for a leak

    _answer(pipe, writer.progress, step, _CLIENT_EVERY_S, report, visiting)
