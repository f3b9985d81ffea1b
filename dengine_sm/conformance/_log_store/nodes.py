"""The check NODES: real nodes on the store run random steps beside a reference replica."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from dengine_sm.conformance._harness.findings import expect
from dengine_sm.conformance._harness.fork_server import ProcessDiedError, ProcessFailedError
from dengine_sm.conformance._harness.history import Note, Step, draw_history
from dengine_sm.conformance._harness.own_starts import StartError
from dengine_sm.conformance._hosts.host import Host
from dengine_sm.conformance._hosts.life import Life, run_life
from dengine_sm.conformance._log_store.agent import StoreAgent
from dengine_sm.conformance._log_store.calls import FAULTS, Calls
from dengine_sm.conformance._log_store.trial import StoreTrial, together
from dengine_sm.kv import CompareAndSwap, encode_command
from dengine_sm.storage._model import MismatchError

_STEPS = {"write": 3, "race": 1, "give_up": 1, "snapshot": 2, "restart": 1}
_OVERHEAD_BYTES = 17 << 10
"""An upper bound for the bytes that a record needs besides the value in its `Put` command."""


async def nodes(trial: StoreTrial) -> None:
    """NODES: the life of a cluster, and each of its calls with a fault at each I/O operation.

    Real nodes follow a seeded history with races, snapshots, purges, kills and empty disks, beside
    a reference replica.

    The check also repeats each call with a fault at a sample of its file, socket and `sqlite3`
    operations: the process is killed, the operation fails, the call is cancelled, or it pauses
    while a rival works. Every answer must stay true, and a retry must succeed. `swap_manifest` also
    runs on a nearly full disk. Except in `quick`, an `append` also stalls for 6 s, so that the
    store's own timeout expires.

    A call whose I/O is all in a native driver gets no I/O errors. If forked processes do not share
    a store's logs, the nodes run in one process, and these faults are not tested.
    """
    (first,) = await trial.new_log(1)
    room_bytes = first.store.max_record_bytes - _OVERHEAD_BYTES, first.store.max_bytes / 16
    await first.close()

    rounds = trial.effort(1, 4, 20)
    counts = {name: count * rounds for name, count in _STEPS.items()}
    counts |= {
        f"large {int(min(*room_bytes, trial.effort(2, 16, 16) << 20))}": 1,
        "restart purge": trial.effort(0, 1, 3),
    }
    if can_fork := trial.subject.can_fork and await _is_shared_by_forks(trial):
        counts |= {"kill": rounds, "disturb append stall": trial.effort(0, 1, 1)}
        counts |= {
            f"disturb {call} {fault}": 1 for call in FAULTS for fault in FAULTS[call].split()
        }
    else:
        remedy = "let create_store reach the same logs in a fork, without the parent's threads"
        trial.partly_tested("kills and rival processes", remedy)

    history = [*draw_history(trial.rng, counts), *map(Step, ["purge", "write", "join", "reboot"])]
    trial.note_reach("steps", len(history))
    await run_life(trial, partial(StoreLife, trial, can_fork), history)


async def _is_shared_by_forks(trial: StoreTrial) -> bool:
    """Tell whether a forked process can read what another has written to the store.

    The contract does not require that, but the steps that kill a node's process need it.
    """
    name = trial.new_name()
    sign = ""
    # A forked process does not start if the store's library hangs in a handler that it has passed
    # to `os.register_at_fork`. That raises `StartError`.
    with suppress(MismatchError, ProcessFailedError, StartError):
        for _ in range(2):
            host = Host(StoreAgent(trial, name), trial.recovery_s)
            try:
                await host.fork()
                await host.ask("connect", name)
                sign = await host.ask("sign_of_use")
                await host.ask("call", "append", trial.key(), "log", b"", (0, 0))
                await host.ask("call", "close")
            finally:
                await host.kill()

    return bool(sign)


class StoreLife(Life):
    """Runs the steps of the check NODES on a cluster, with a process for each node."""

    trial: StoreTrial

    def __init__(self, trial: StoreTrial, can_fork: bool, note: Note) -> None:
        super().__init__(trial, trial.timeout_s, note)
        self.can_fork = can_fork
        self._name = trial.new_name()
        self._nodes: dict[str, Host] = {}
        self._calls: Calls | None = None

    def agent(self) -> StoreAgent:
        return StoreAgent(self.trial, self._name)

    async def connect(self, host: Host) -> None:
        assert self._calls is not None
        await host.ask("connect", self._calls.name)

    async def begin(self) -> None:
        await together(map(self._start, "ab"))

    async def _start(self, name: str, what: str = "a node that has started") -> None:
        self._nodes[name] = host = await self.host()
        await host.ask("start", str(self.root / name))
        await self.compare(host, what)

    async def _stop(self, name: str) -> None:
        host = self._nodes.pop(name)
        await host.ask("stop")
        await host.kill()

    def _choose(self, action: str) -> tuple[str, Host]:
        name = self.rng.choice(sorted(self._nodes))
        self.note(f"node {name} {action}")
        return name, self._nodes[name]

    async def _compare_all(self) -> None:
        for host in self._nodes.values():
            await self.compare(host, "a running node")

    async def _write(self, host: Host) -> None:
        for _ in range(4):
            await self.commit(host, self.puts(*self.rng.choices([0, 10, 4000], k=2)))

    async def write(self) -> None:
        self.note("all nodes write at once, and then read")
        await together(map(self._write, self._nodes.values()))
        await self._compare_all()

    async def large(self, size: str) -> None:
        await self.commit(self._choose(f"writes {size} bytes")[1], self.puts(int(size)))
        await self._compare_all()

    async def race(self) -> None:
        self.note("all nodes race for a compare-and-swap")
        swap = [encode_command(CompareAndSwap(b"lock %d" % next(self.numbers), None, b""))]
        won = await together(host.ask("write", swap) for host in self._nodes.values())
        expect("winners of a compare-and-swap", 1, won.count([True]))
        await self.twin.ask("write", swap)

    async def give_up(self) -> None:
        _, host = self._choose("has its writes and reads cancelled")
        await host.ask("give_up", [*self.puts(*[10] * 5).values()])
        await self.write()

    async def snapshot(self) -> None:
        _, host = self._choose("takes a snapshot while all nodes write")
        await together([host.ask("snapshot"), *map(self._write, self._nodes.values())])

    async def purge(self) -> None:
        await self._choose("purges the log")[1].ask("purge")

    async def restart(self, event: str = "writes") -> None:
        name, _ = self._choose(f"stops, and starts in a new process after the next {event}")
        await self._stop(name)
        await self.write()
        if event == "purge":
            await self.purge()
        await self._start(name)

    async def kill(self) -> None:
        name, host = self._choose("is killed while it writes, and starts after the next writes")
        calls = [asyncio.create_task(self._write(host)) for _ in range(3)]
        await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        await self._nodes.pop(name).kill()
        for error in await asyncio.gather(*calls, return_exceptions=True):
            if error and not isinstance(error, ProcessDiedError):
                raise error
        await self.write()
        await self._start(name, "a node that was killed")

    async def join(self) -> None:
        self.note("node c starts with an empty disk")
        await self._start("c", "a node with an empty disk")

    async def reboot(self) -> None:
        self.note("all nodes stop; node d starts with an empty disk, and node a with its own")
        await together(map(self._stop, [*self._nodes]))
        await self._start("d", "a node with an empty disk")
        await self._start("a")
        await self.write()

    async def disturb(self, scenario: str, fault: str) -> None:
        if self._calls is None:
            name = self.trial.new_name()
            self._calls = Calls(self, self.trial, name, await self.witness.ask("connect", name))
        await self.sweep(
            getattr(self._calls, scenario),
            fault,
            scenario in ("create", "open") or fault == "cancel",
        )
