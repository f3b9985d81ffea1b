"""Whatever happens to code, types, process and storage, every acknowledged effect stays."""

from __future__ import annotations

import asyncio
import random
import shutil
from importlib.util import find_spec
from pathlib import Path
from textwrap import indent
from typing import Any
from uuid import UUID

import attrs
import pytest
from support.applications import (
    IMPORTS,
    builder,
    node_of,
    program,
    python,
)
from support.effort import EFFORT
from support.variants import usually

from dengine_sm import (
    ManualClock,
    Node,
    Rejected,
)

BACKENDS = [
    "file",
    *(one for one in ("sqlite", "lmdb", "rocksdb") if find_spec(f"dengine_sm_{one}")),
]
SEEDS = range(EFFORT)

SOURCE = """
State = IntEnum("State", {states})

@attrs.frozen(kw_only=True)
class Charge:
{fields}

@attrs.frozen(kw_only=True)
class Refund:
    cents: int

Entry = {union}

class Ledger(Machine):
{state}

    def make(self):
        return self.random.choice([
            Charge(cents=self.random.randrange({factor}), id=uuid.uuid4(), at=datetime.now(UTC)),
            Refund(cents={factor}),
            *[self.random.choice([*State])] * ("State" in "{union}"),
        ])

    @command
    def change(self, kind: str, key: int) -> str:
        if kind == "put":
            self.entries[key] = self.make()
        elif kind == "pop":
            self.entries.pop(key, None)
            self.states.discard(self.random.choice([*State]))
        elif kind == "queue":
            self.queue.insert(key % 3, self.make())
            del self.queue[{factor} % 5 + 2 :]
            self.states.add(self.random.choice([*State]))
        elif kind == "clear":
            [self.entries, self.queue, self.states][key % 3].clear()
        elif kind == "later":
            self.call_later(timedelta(minutes=key), Ledger.fire, self.timer_count + 1)
        elif kind == "nested":
            try:
                self.change("fail", key)
            except Rejected:
                self.change("put", key)
        else:
            self.change("put", key), self.change("clear", key), self.change("later", key)
            raise Rejected(self.show())
        self.total += {factor}
        return self.show()

    @command
    def fire(self, number: int) -> None:
        self.fired.append(number)

    @query
    def show(self) -> str:
        def plain(one):
            if type(one) is Charge:
                return "Charge", one.cents, one.id, one.at
            return one.name if type(one) is State else one

        entries = [(key, plain(one)) for key, one in self.entries.items()]
        rest = [*map(plain, self.queue)], [*map(plain, self.states)], self.total, self.timer_count
        return repr((entries, rest))

    @query
    def added(self) -> dict[uuid.UUID, dict[str, int]]:
        charges = [one for one in [*self.entries.values(), *self.queue] if type(one) is Charge]
        names = [one.name for one in attrs.fields(Charge) if one.name.startswith("added")]
        return {{one.id: {{name: getattr(one, name) for name in names}} for one in charges}}

    @query
    def schedule(self) -> list[list[int]]:
        return [self.fired, [*self.timers], [*range(1, self.timer_count + 1)]]
"""


@attrs.define
class Code:
    """The text of a program; each edit is one that needs no new version."""

    rng: random.Random
    states: list[str] = attrs.Factory(lambda: ["OPEN", "PAID"])
    union: list[str] = attrs.Factory(lambda: ["Charge", "Refund"])
    added: list[str] = attrs.Factory(list)

    def edited(self) -> Any:
        rng = self.rng
        match rng.randrange(4):
            case 0:
                self.states.append(f"S{len(self.states)}")
            case 1:
                self.union = [*dict.fromkeys([*self.union, rng.choice(["State", "str", "None"])])]
            case 2:
                self.added.append(f"added{len(self.added)}")

        def shuffled(items: list[str]) -> list[str]:
            return rng.sample(items, len(items))

        added = [f"{name}: int = {rng.randrange(1000)}" for name in self.added]
        fields = ["cents: int", "id: uuid.UUID", "at: datetime", *added]
        state = ["entries: dict[int, Entry]", "queue: list[Entry]", "states: set[State]"]
        state += ["fired: list[int]", f"total: int = {rng.randrange(9)}", *added]
        source = SOURCE.format(
            states=shuffled(self.states),
            fields=indent("\n".join(shuffled(fields)), "    "),
            union=" | ".join(shuffled(self.union)),
            state=indent("\n".join(shuffled(state)), "    "),
            factor=rng.randrange(1, 1000),
        )
        return program(source).Ledger


KINDS = ["put"] * 5 + ["queue"] * 3 + ["pop", "pop", "later", "later", "nested", "fail", "clear"]


async def change(node: Node, ledger: Any, rng: random.Random, shown: str) -> str:
    """Make some calls at once; return the state that the last acknowledged one left."""
    kinds = rng.choices(KINDS, k=rng.randrange(1, 8))
    calls = [node.execute(ledger.change, kind, rng.randrange(12)) for kind in kinds]
    results = await asyncio.gather(*calls, return_exceptions=True)
    for kind, result in zip(kinds, results, strict=True):
        assert type(result) is (Rejected if kind == "fail" else str), result
        shown = result if type(result) is str else shown
    return shown


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("backend", usually(BACKENDS, "file"))
async def test_every_acknowledged_effect_stays(tmp_path: Path, backend: str, seed: int) -> None:
    rng, clock = random.Random(f"{backend} {seed}"), ManualClock()
    code, data_dir = Code(rng), tmp_path / "0"
    shown, added, fired = "", dict[UUID, dict[str, int]](), list[int]()
    for life in range(1, 13):
        ledger = code.edited()
        chosen = backend if rng.random() < 0.7 else rng.choice(BACKENDS)
        async with builder(ledger, data_dir, backend=chosen).clock(clock).build() as node:
            before, shown = shown, await node.query(ledger.show)
            assert life == 1 or before == shown, life
            for id, fields in (await node.query(ledger.added)).items():
                assert added[id].items() <= fields.items(), life
            assert fired == (await node.query(ledger.schedule))[0][: len(fired)], life

            for _ in range(rng.randrange(1, 5)):  # the first command stores the additions
                shown = await change(node, ledger, rng, shown)
                clock.advance(rng.randrange(200))
                if rng.random() < 0.25:
                    await node.take_snapshot()
            await node.tick()

            assert shown == await node.query(ledger.show), life
            added = await node.query(ledger.added)
            fired, waiting, scheduled = await node.query(ledger.schedule)
            assert sorted(fired + waiting) == scheduled, life
            if rng.random() < 0.5:  # a kill
                data_dir = shutil.copytree(data_dir, tmp_path / str(life))
        if rng.random() < 0.25:
            for state in data_dir.glob("state-*"):
                shutil.rmtree(state)


VICTIM = """
import asyncio, sys
from importlib.util import find_spec
from pathlib import Path
from support.applications import node_of

class Chains(Machine):
    links: dict[str, uuid.UUID]

    @command
    def add(self, name: str) -> uuid.UUID:
        assert name not in self.links
        self.links[name] = uuid.uuid4()
        return self.links[name]

    @query
    def show(self) -> dict[str, uuid.UUID]:
        return self.links

async def main(directory, backend, life):
    async def add_many(chain):
        for link in range(10**9):
            name = f"{life}-{chain}-{link}"
            os.write(1, f"{name} {await node.execute(Chains.add, name)}\\n".encode())
            if link % 40 == chain == 3:
                await node.take_snapshot()

    async with node_of(Chains, Path(directory), backend=backend) as node:
        await asyncio.gather(*map(add_many, range(4)))

if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(BACKENDS, "sqlite"))
async def test_a_process_that_is_killed_under_load_loses_no_effect(
    tmp_path: Path, backend: str
) -> None:
    rng, chains, acknowledged = random.Random(backend), program(VICTIM).Chains, {}
    for life in range(2 * EFFORT):
        arguments = [str(tmp_path), backend, str(life)]
        with python("-c", IMPORTS + VICTIM, *arguments) as process:
            lines = [process.stdout.readline() for _ in range(rng.randrange(1, 400))]
            process.kill()
            lines += process.stdout.readlines()
        acknowledged |= {name: UUID(id) for name, id in map(str.split, lines)}

    async with node_of(chains, tmp_path, backend=backend) as node:
        assert acknowledged.items() <= (await node.query(chains.show)).items()


async def test_snapshots_are_equal_on_all_backends(tmp_path: Path) -> None:
    rng = random.Random(0)
    ledger, snapshots = Code(rng).edited(), set()
    async with builder(ledger, tmp_path / "first").clock(ManualClock()).build() as node:
        for _ in range(20):
            await change(node, ledger, rng, "")

    for backend in BACKENDS:
        data_dir, clock = shutil.copytree(tmp_path / "first", tmp_path / backend), ManualClock()
        async with builder(ledger, data_dir, backend=backend).clock(clock).build() as node:
            snapshots.add((await node.take_snapshot()).checksum)

    assert len(snapshots) == 1
