"""Random deploys and rollbacks while old workers write, with real processes and SIGKILL."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import sys
from contextlib import ExitStack

import pytest
from support.deploys import REFUSALS, UNKNOWN, History, Worker, outcome_of, seeds
from support.shops import Code

from dengine_sm import connect_async

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


class Process:
    """A `Worker` in a process of its own; forked, which saves the imports."""

    def __init__(self, code, folder, data_dir):
        self.code = code
        folder.mkdir(exist_ok=True)
        (folder / "deployed.py").write_text(code.source())
        self._pipe, theirs = multiprocessing.Pipe()
        self._process = multiprocessing.get_context("fork").Process(
            target=lambda: asyncio.run(serve(code, folder, data_dir, theirs))
        )
        self._process.start()
        theirs.close()

    async def _request(self, *request):
        self._pipe.send(request)
        return await asyncio.to_thread(self._pipe.recv)

    async def ask(self, *arguments):
        return await self._request("ask", *arguments)

    async def write(self, *arguments):
        try:
            return await self._request("write", *arguments)
        except (EOFError, ConnectionError):
            return UNKNOWN

    def doom(self, syncs):
        """Have it killed between a write and its sync, after some syncs."""
        self._pipe.send(("doom", syncs))

    def kill(self):
        self._process.kill()
        self._process.join()
        self._pipe.close()


class LateService(Worker):
    """A client that calls `serve()` before its first write."""

    async def write(self, *arguments):
        async def work():
            await self.service.serve()
            await self.service.execute(self.module.Shop.write, *arguments)

        return await outcome_of(work())


async def serve(code, folder, data_dir, pipe):
    sys.path.insert(0, str(folder))
    module = __import__("deployed")
    worker = LateService(code, module, connect_async(module.Shop, data_dir, timeout_s=120))
    while True:
        name, *arguments = pipe.recv()
        if name == "doom":
            os.fsync = os.fdatasync = fuse(*arguments)
        else:
            pipe.send(await getattr(worker, name)(*arguments))


def fuse(syncs):
    left = iter(range(syncs))
    return lambda _: next(left, None) is None and os.kill(os.getpid(), signal.SIGKILL)


class Service:
    """The live workers of a directory, in the order of their starts."""

    def __init__(self, history, directory, stack):
        self.history, self.directory, self.stack = history, directory, stack
        self.data_dir, self.workers = directory / "data", []

    @property
    def codes(self):
        return [one.code for one in self.workers]

    def spawn(self, code):
        process = Process(code, self.directory / f"code{code.number}", self.data_dir)
        self.stack.callback(process.kill)
        return process

    def keep(self, workers):
        for one in {*self.workers} - {*workers}:
            one.kill()
        self.workers = workers
        self.history.model = self.history.model.left_to(self.codes)

    async def write_beside(self, work):
        work = asyncio.ensure_future(work)
        await asyncio.gather(work, *(self.history.write(one, 12, work) for one in self.workers))
        return work.result()

    async def start(self, code, new=None):
        """Start a worker while the others write."""
        history, new = self.history, new or self.spawn(code)
        is_final = history.model.ends_way_back(code)
        if await self.write_beside(history.write(new, 6)) in REFUSALS:
            new.kill()
            await history.settle(self.workers[-1], self.codes, code, took_force=False)
        else:
            await history.settle(new, self.codes, code)
            self.workers.append(new)
            self.keep([new] if is_final else self.workers[-3:])

    async def roll_back(self, code):
        """Start a worker with older code; it may not run the node until the others have gone."""
        history, new = self.history, self.spawn(code)
        history.model.leaving |= code.unique
        await self.write_beside(history.write(new, 3))
        states = await history.settle(self.workers[-1], [*self.codes, code], code, took_force=False)
        if any(one.refusals(code) for one in states):  # duplicates have arrived
            new.kill()
        else:
            self.keep([])
            await self.start(code, new)

    async def start_and_kill(self, code, syncs):
        """Kill a worker while it starts, deploys or writes; then restart the service."""
        history, old, new = self.history, self.codes, self.spawn(code)
        is_final = history.model.ends_way_back(code)
        new.doom(syncs)
        writing = history.write(new, 4)
        # After a final deploy, the calls of old workers would wait for a new one.
        await (writing if is_final else self.write_beside(writing))
        for one in [*self.workers, new]:
            one.kill()

        changes = (await history.plan(code, self.data_dir))["changes"]
        took_force = {one["kind"] for one in changes} <= {"build", "remove"}
        print(f"a kill after {syncs} syncs; the types took force: {took_force}")
        self.workers = [self.spawn(code if is_final and took_force else old[-1])]
        await history.settle(self.workers[0], old, code, took_force=took_force, died=True)
        self.keep(self.workers)

    async def run_script(self, code, *, then_writes):
        """Start a process that only reads while the workers write."""
        history, script = self.history, self.spawn(code)
        await history.check(script)
        await asyncio.gather(*(history.write(one, 5) for one in self.workers))
        states = await history.settle(self.workers[-1], self.codes, code, took_force=False)
        if fits := not any(one.refusals(code) for one in states):
            await history.check(script)
        if fits and then_writes and not history.model.is_older(code):
            await self.start(code, script)
        else:
            script.kill()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
async def test_old_and_new_workers_lose_no_value(tmp_path, seed):
    history = History(f"workers {seed}", Code(indexes={("email",): True}))
    rng = history.rng
    with ExitStack() as stack:
        service = Service(history, tmp_path, stack)
        await service.start(history.codes[0])
        # In every history, an index stays for an old worker, and one is built while rows change.
        await service.start(edited := history.edit(history.codes[0], ["unindex"]))
        await service.run_script(history.edit(edited, ["index"]), then_writes=True)
        for _ in range(7):
            code, chance = history.next_code(), rng.random()
            refusals = await history.predict(code, service.data_dir)
            if code.version < history.model.stored.version:
                continue  # it would only call the primary worker
            if refusals or chance < 0.5:
                is_rollback = history.model.is_older(code) and not refusals
                await (service.roll_back if is_rollback else service.start)(code)
            elif chance < 0.8:
                await service.start_and_kill(code, rng.randrange(5))
            else:
                await service.run_script(code, then_writes=chance < 0.9)
            if rng.random() < 0.3:
                service.keep([rng.choice(service.workers)])
            await history.check(service.workers[-1])
