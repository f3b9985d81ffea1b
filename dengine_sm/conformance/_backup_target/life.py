"""The check RESTORE: a real node with a backup runs random steps beside a reference replica.

A node ships about one object a second, and seldom competes with another writer. So some steps also
call the target directly, on a second backup whose expected objects are kept in a dict.

A *victim* is a process into whose calls the kit injects faults. The *witness* is a process that
gets no faults, and checks what the backup holds. A *rival* is a second caller, which competes with
the call that gets a fault.
"""

from __future__ import annotations

import asyncio
import errno
import gzip
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from dengine_sm.conformance._backup_target.agent import TargetAgent
from dengine_sm.conformance._backup_target.subject import Open, Retrying
from dengine_sm.conformance._harness.base_trial import BaseTrial
from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._harness.fork_server import ProcessDiedError
from dengine_sm.conformance._harness.history import Note, Step, draw_history
from dengine_sm.conformance._hosts.agent import Agent, digest
from dengine_sm.conformance._hosts.host import Host
from dengine_sm.conformance._hosts.life import Disturbed, Life, run_life
from dengine_sm.conformance._hosts.tripwire import is_sync_or_request, lacks_sync
from dengine_sm.conformance._log_store.trial import random_name, together
from dengine_sm.node._backup import layout

_STEPS = {"write": 3, "snapshot": 2, "purge": 1, "restart": 1, "kill": 1, "take_over": 1, "mix": 1}
_FAULTS = {
    "create": "kill fail fill pause overlap",
    "create_large": "kill",
    "create_beside": "pause overlap",
    "create_again": "kill fail",
    "read": "fail pause overlap",
    "list": "fail pause",
    "delete": "kill fail pause",
}
"""The faults to inject into each scenario. A scenario is the method of `TargetLife` that has this
name after an underscore.
"""
_OUTAGES = (
    (errno.EIO, errno.ECONNREFUSED, "list read create delete"),
    (errno.EACCES, errno.ETIMEDOUT, "list read create delete"),
    (errno.EMFILE, errno.ECONNRESET, "list read create delete"),
    (errno.ENOENT, errno.EHOSTUNREACH, "list create"),  # for one object, ENOENT means "missing"
)
"""The outages to simulate. Each has the errno for file operations, the errno for socket operations,
and the methods of the target to call during it.
"""
_EXISTS = "ObjectExistsError"
_MISSING = "ObjectMissingError"
_ALIKE = ("a_b", "a-b", "a.b", "a/b", "1", "01", "1.0")
"""Object names that a target would confuse if it used them as patterns, flattened their folders, or
parsed them as numbers.
"""
_CONTENTS = (b"", b"007", b" a\r\n", b"a\0\0", gzip.compress(b"a", mtime=0), bytes(1 << 16))


async def check_life(trial: BaseTrial, open_backup: Open, hide: Callable[[str], str]) -> None:
    """Run the check RESTORE on a random history of steps, and add any finding to the trial."""
    counts = {name: count * trial.effort(1, 3, 15) for name, count in _STEPS.items()}
    counts |= {f"disturb {call} {fault}": 1 for call in _FAULTS for fault in _FAULTS[call].split()}
    # The steps that write much data come last, because that data would slow all later steps.
    history = [*draw_history(trial.rng, counts), *map(Step, ["outage", "large", "restore", "age"])]
    trial.note_reach("steps", len(history))
    await run_life(trial, partial(TargetLife, trial, open_backup, hide), history)


class TargetLife(Life):
    """Runs the steps of the check RESTORE on a node with a backup; each start is a new process."""

    def __init__(
        self, trial: BaseTrial, open_backup: Open, hide: Callable[[str], str], note: Note
    ) -> None:
        super().__init__(trial, Retrying.timeout_s, note)
        self._open = open_backup
        self._hide = hide
        self._name = f"shop{random_name()[-6:]}"
        self._neighbour = f"{self._name}2"
        self._objects: dict[str, str] = {}

    async def live(self, history: Sequence[Step]) -> None:
        # A fixture may choose where a backup is stored when it is first opened, and all forked
        # processes must use the same location.
        for name in self._name, self._neighbour:
            (await asyncio.to_thread(self._open, name)).close()
        await super().live(history)

    def agent(self) -> TargetAgent:
        return TargetAgent(self._open, self._name, self._hide)

    async def connect(self, host: Host) -> None:
        await host.ask("connect", self._neighbour)
        await self._expect_list(host, "none/")

    async def begin(self) -> None:
        await self.connect(self.witness)
        await self._expect_list(self.witness, "")
        self._directory = str(self.root / "node")
        await self._start()
        await self.write()

    async def _start(self) -> None:
        self._node = await self.host()
        await self._node.ask("start", self._directory)
        await self.compare(self._node, "a node that has started")

    async def write(self) -> None:
        self.note("the node writes, and ships its log")
        await self.commit(self._node, self.puts(*self.rng.choices([0, 10, 4000, 70_000], k=3)))
        await self._node.ask("ship")

    async def large(self) -> None:
        self.note("the node writes more than fits into one part of a snapshot")
        await self.commit(self._node, self.puts(layout.PART_BYTES + 1))
        await self.snapshot()

    async def snapshot(self) -> None:
        self.note("the node takes a snapshot")
        await self._node.ask("snapshot")
        await self.write()

    async def purge(self) -> None:
        self.note("the node purges its log and its backup")
        await self._node.ask("purge")

    async def restart(self) -> None:
        self.note("the node stops, and starts in a new process")
        await self._node.ask("stop")
        await self._node.kill()
        await self._start()

    async def kill(self) -> None:
        self.note("the node is killed while it ships a snapshot, and starts again")
        await self._node.ask("snapshot")
        shipping = asyncio.create_task(self._node.ask("ship"))
        await self.commit(self._node, self.puts(10))
        await self._node.kill()
        with suppress(ProcessDiedError):
            await shipping
        await self._start()

    async def _restored(self) -> str:
        path = str(self.root / f"copy{next(self.numbers)}")
        await self.witness.ask("restore", path)
        return path

    async def restore(self) -> None:
        self.note("another process restores the backup while the node runs")
        await self._node.ask("ship")
        copy = await self.host(Agent())
        await copy.ask("start", await self._restored())
        await self.compare(copy, "a restored node")

    async def take_over(self) -> None:
        self.note("the node ships its log and loses its disk; a restored one takes over")
        await self._node.ask("ship")
        await self._node.kill()
        self._directory = await self._restored()
        await self._start()
        await self.write()

    async def _expect_create(self, host: Host, name: str, data: bytes) -> None:
        new = digest(data)
        stored = self._objects.setdefault(name, new)
        expected = "done" if stored == new else _EXISTS
        observed = await host.ask("call", "create", name, data)
        expect("the outcome of create", f"{name}: {expected}", f"{name}: {observed}")

    async def _expect_delete(self, host: Host, name: str) -> None:
        expect("the outcome of delete", "done", await host.ask("call", "delete", name))
        self._objects.pop(name, None)

    async def _expect_read(self, host: Host, name: str) -> None:
        expected = self._objects.get(name, _MISSING)
        observed = await host.ask("call", "read", name)
        expect("what read returns", f"{name}: {expected}", f"{name}: {observed}")

    async def _expect_list(self, host: Host, prefix: str) -> None:
        self._compare_names(prefix, await host.ask("call", "list", prefix))

    def _compare_names(self, prefix: str, names: list[str], *unsure: str) -> None:
        """Compare a listing with the expected names; those in `unsure` may or may not be in it."""
        observed = [name for name in names if name not in unsure]
        expected = sorted(name for name in {*self._objects} - {*unsure} if name.startswith(prefix))
        require(
            "what list returns",
            expected == observed,
            f"{len(expected)} sorted names for {prefix!r}",
            f"{len(observed)}, without {sorted({*expected} - {*observed})[:3]} "
            f"and with {sorted({*observed} - {*expected})[:3]}",
        )

    async def mix(self) -> None:
        self.note("two processes create, read, list and delete objects that are alike")
        hosts = [self.witness, await self.victim()]
        for action in "create", "delete", "create", "create", "delete":
            for number, name in enumerate(self.rng.sample(_ALIKE, len(_ALIKE))):
                self.rng.shuffle(hosts)
                await self._expect_read(hosts[1], name)
                if action == "create":
                    await self._expect_create(hosts[0], name, _CONTENTS[number % len(_CONTENTS)])
                else:
                    await self._expect_delete(hosts[0], name)
                await self._expect_read(hosts[1], name)
                await self._expect_list(hosts[1], name[:2])

    async def age(self) -> None:
        names = [
            layout.range_name(1, number) for number in range(self.trial.effort(1100, 2100, 10_100))
        ]
        self.note(f"a backup grows to {len(names)} ranges, as in as many seconds of writes")

        async def create(some: list[str]) -> None:
            for name in some:
                await self._expect_create(self.witness, name, name.encode())

        await together(create(names[start::2]) for start in range(2))

        reader = await self.host()
        await self.connect(reader)
        for name in names[0], *self.rng.sample(names, 10), names[-1]:
            await self._expect_read(reader, name)

        await self._expect_create(reader, names[-1], b"another")
        await self._expect_delete(reader, names[-2])
        for prefix in "", "log/", names[-1][:-2]:
            await self._expect_list(reader, prefix)

    async def outage(self) -> None:
        """Call the target's methods while all I/O fails, so that the target's own retries fail too.

        Each call must raise or give the true answer, and must not hide the outage.
        """
        await self._expect_create(self.witness, "kept", b"x")
        for *codes, methods in _OUTAGES:
            for method in methods.split():
                await self._call_in_outage(codes, method)

    async def _call_in_outage(self, codes: list[int], method: str) -> None:
        name = f"outage{next(self.numbers)}"
        host = await self.victim()
        if method != "create":
            await self._expect_create(self.witness, name, b"x")

        # This call lets the target connect and see the backup before the outage begins.
        await self._expect_list(host, "")

        errors = " or ".join(errno.errorcode[code] for code in codes)
        self.note(f"{method}() runs while every I/O operation fails with {errors}")
        arguments: Any = {"list": [""], "create": [name, b"x"]}.get(method, [name])
        answer = await host.ask("in_outage", codes, self.trial.effort(1, 5, 20), method, *arguments)
        await host.kill()  # this also ends any request that the target has kept for later

        stored = await self.witness.ask("call", "read", name)
        true_answer = {
            "list": sorted(self._objects),
            "read": stored,
            "create": stored != _MISSING and "done",
            "delete": stored == _MISSING and "done",
        }[method]

        observed = "it returns, and has had no effect" if answer == "done" else answer
        what = f"{method}() hides an outage"
        require(what, answer in (None, true_answer), "TargetUnavailableError", observed)

        await self._expect_delete(self.witness, name)

    async def disturb(self, scenario: str, fault: str) -> None:
        async def run(disturbed: Disturbed) -> None:
            folder = layout.new_parts_prefix(1, next(self.numbers))
            names = [layout.part_name(folder, number) for number in range(2)]
            await getattr(self, f"_{scenario}")(disturbed, *names)
            await self._expect_list(self.witness, "")
            for name in names:
                await self._expect_read(self.witness, name)
                await self._expect_delete(self.witness, name)

        await self.sweep(run, fault, scenario in ("create_large", "create_again"))

    def _content(self) -> bytes:
        return self.rng.randbytes(100_000)

    async def _create_large(self, disturbed: Disturbed, name: str, other: str) -> None:
        """Inject a fault into the `create` of an object of over 8 MiB.

        Many stores upload an object of that size in parts.
        """
        await self._create(disturbed, name, other, 85)

    async def _create(self, disturbed: Disturbed, name: str, _: str, times: int = 1) -> None:
        """Inject a fault into a `create`, while a second caller competes for the same name.

        The second caller lists, reads and creates that name. It must see the whole object or none.
        The first caller's object has `times` times 100 kB.
        """
        ours = self._content() * times
        theirs = self._content()

        async def rival(host: Host) -> str:
            listed = await host.ask("call", "list", "")
            self._compare_names("", listed, name)
            if (seen := await host.ask("call", "read", name)) != _MISSING or name in listed:
                expect("an object that is visible during or after its create", digest(ours), seen)
            return str(await host.ask("call", "create", name, theirs))

        attempt = await disturbed("create", name, ours, rival=rival, may_raise=_EXISTS)
        if attempt.has_returned:
            self._require_sync(attempt.operations)

        # The rival must find the name taken if the call has returned. That also holds if the call
        # raised `ObjectExistsError` before the rival began: the target has then retried by itself,
        # and found the object that its first attempt had created.
        if attempt.has_returned or (attempt.outcome == _EXISTS and not attempt.has_raced):
            expect("a rival's create of a name that is taken", _EXISTS, attempt.rival)

        self._objects[name] = digest(theirs if attempt.rival == "done" else ours)

    def _require_sync(self, operations: Sequence[str]) -> None:
        """Fail a `create` that has certainly synced nothing, and report one that may not have."""
        require("the file of a new object", not lacks_sync(operations), "an fsync", operations)

        if not any(map(is_sync_or_request, operations)):
            what = "that create syncs, because the kit sees no sync"
            self.trial.partly_tested(what, "follow the target's system calls with strace")

    async def _create_beside(self, disturbed: Disturbed, name: str, other: str) -> None:
        """Inject a fault into a `create`, while a second caller creates another object.

        The second caller first opens the backup anew. Both objects are in the same folder.
        """

        async def rival(host: Host) -> None:
            await host.ask("open_and_list", self._neighbour)
            await self._expect_create(host, other, self._content())

        data = self._content()
        attempt = await disturbed("create", name, data, rival=rival, may_raise=_EXISTS)
        if not attempt.has_returned:
            await self.witness.ask("call", "create", name, data)
        self._objects[name] = digest(data)

    async def _create_again(self, disturbed: Disturbed, name: str, _: str) -> None:
        await self._expect_create(self.witness, name, self._content())
        rival = partial(self._expect_read, name=name)
        attempt = await disturbed("create", name, b"another", rival=rival, may_raise=_EXISTS)
        require("create of a name that is taken", not attempt.has_returned, _EXISTS, "no error")

    async def _read(self, disturbed: Disturbed, name: str, _: str) -> None:
        data = self._content()
        await self._expect_create(self.witness, name, data)
        rival = partial(self._expect_delete, name=name)
        attempt = await disturbed("read", name, rival=rival, in_a_race=_MISSING)
        if attempt.has_returned:
            expect("what read returns", digest(data), attempt.value)

    async def _list(self, disturbed: Disturbed, name: str, other: str) -> None:
        for object_name in name, other:
            await self._expect_create(self.witness, object_name, b"x")
        attempt = await disturbed("list", name[:-1], rival=partial(self._expect_delete, name=name))
        if attempt.has_returned:
            self._compare_names(name[:-1], attempt.value, name)

    async def _delete(self, disturbed: Disturbed, name: str, other: str) -> None:
        data = self._content()
        await self._expect_create(self.witness, name, data)
        rival = partial(self._expect_create, name=other, data=data)
        if not (await disturbed("delete", name, rival=rival)).has_returned:
            if (left := await self.witness.ask("call", "read", name)) != _MISSING:
                expect("an object that a delete has left", digest(data), left)
            await self.witness.ask("call", "delete", name)
        del self._objects[name]
