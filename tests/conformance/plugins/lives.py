"""Machines whose mistakes show only in the life of a node."""

from __future__ import annotations

import asyncio
import csv
import glob
import json
import re
import socket
import time
import zlib
from functools import partial
from itertools import product

import attrs
from conformance.plugins.custom import Bank, DurableBank
from hypothesis import strategies as st

from dengine_sm import Rejected, SimpleStateMachine
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.snapshots import checksum_of


class Notes(SimpleStateMachine):
    """A sound machine: texts by name. `trim` drops the oldest of many."""

    workload = Workload(
        "notes",
        st.sampled_from([b"put a tea", b"put b milk", b"put a jam", b"drop b", b"trim", b"what"]),
        queries=[b"show a", b"show b"],
        grow=lambda number, text: f"put n{number} {text}".encode(),
    )

    def __init__(self):
        self.notes = {}

    def apply(self, command):
        match command.decode("latin-1").split(" ", 2):
            case ["put", name, text] if re.fullmatch("[a-z0-9]{1,20}", name):
                self.notes[self.key(name)] = text
            case ["drop", name]:
                self.notes.pop(self.key(name), None)
            case ["trim"] if len(self.notes) > 500:
                del self.notes[next(iter(self.notes))]
            case _:
                raise Rejected("unknown")
        return repr(attrs.astuple(attrs.evolve(self.entry, data=b""))).encode()

    def key(self, name):
        return name

    def query(self, query):
        return self.notes[self.key(query[5:].decode())].encode()

    def save(self, path):
        path.write_text(json.dumps(self.notes))

    def load(self, path):
        self.notes = json.loads(path.read_text())


class ReadsTheClock(Notes):
    def key(self, name):
        return name if time.time() else ""


class SendsItsNames(Notes):
    def __init__(self):
        super().__init__()
        self.near, self.far = socket.socketpair()

    def close(self):
        self.near.close()
        self.far.close()

    def key(self, name):
        return self.far.recv(self.near.send(b"x")) and name


class LoadsNoJam(Notes):
    def load(self, path):
        self.notes = json.loads(path.read_text().replace("jam", ""))


class KeepsWhatWasRead(Notes):
    finding = "the state of the node"

    def query(self, query):
        name = query[5:].decode()
        self.notes[name] = self.notes.pop(name)
        return super().query(query)


class SavesHashes(Notes):
    finding = "snapshot in another process"

    def key(self, name):
        return str(hash(name))


class LoadsThreeMegabytes(Notes):
    finding = "values of up to"

    def save(self, path):
        path.write_bytes(zlib.compress(json.dumps(self.notes).encode(), 0))

    def load(self, path):
        self.notes = json.loads(zlib.decompressobj().decompress(path.read_bytes(), 3 << 20))


class ForgetsItsChangesInAFailedSnapshot(Notes):
    finding = "its disk is full"
    saved, is_changed = "{}", True

    def apply(self, command):
        self.is_changed = True
        return super().apply(command)

    def save(self, path):
        was_changed, self.is_changed = self.is_changed, False
        with path.open("w") as file:
            self.saved = json.dumps(self.notes) if was_changed else self.saved
            file.write(self.saved)


class SavesCsvWithoutGrow(Notes):
    finding = "field larger than field limit"
    workload = attrs.evolve(Notes.workload, grow=None)

    def save(self, path):
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(self.notes.items())

    def load(self, path):
        with path.open(newline="", encoding="utf-8") as file:
            self.notes = dict(csv.reader(file))


class NamesItsFileAfterTheDirectory(Bank):
    finding = "FileNotFoundError"

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / new_snapshot_dir.stem).write_text(self.dump())
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.restore((snapshot_path / snapshot_path.stem).read_text())


class PointsIntoItsOwnDirectory(DurableBank):
    finding = "FileNotFoundError"

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (kept := self.directory / str(last_included.index)).write_text(self.dump())
        (new_snapshot_dir / "path").write_text(str(kept))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.restore((snapshot_path / (snapshot_path / "path").read_text()).read_text())


class KeepsSixteenBitsOfTheTerm(Bank):
    finding = "a Unix time as its term"

    def last_applied(self):
        last = super().last_applied()
        return attrs.evolve(last, term=last.term & 0xFFFF)


class KeepsItsPinAfterACancellation(Bank):
    finding = "cancelled"
    pinned = None

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        self.pinned = self.pinned or self.dump()
        for _ in range(5):
            await asyncio.sleep(0)
        (new_snapshot_dir / "bank").write_text(self.pinned)
        self.pinned = None
        return checksum_of(new_snapshot_dir)


class GlobsItsPathWithoutEscaping(Bank):
    finding = "on a path that ends with"

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        for path in glob.glob(f"{snapshot_path}/bank*"):
            self.restore((snapshot_path / path).read_text())


class TrustsWhatWasPrepared(Bank):
    finding = "undisturbed twin"
    prepared = None

    def prepare(self, chunk):
        self.prepared = self.prepared or chunk

    async def apply_chunk(self, chunk):
        ready, self.prepared = self.prepared, None
        is_ready = ready and [one.index for one in ready] == [one.index for one in chunk]
        return await super().apply_chunk(ready if is_ready else chunk)


class OpensNoTenthGeneration(DurableBank):
    """The node rebuilds the state, so only its warning shows the fault."""

    finding = "it does not open"

    def start(self):
        newest = max((one.stem for one in self.directory.glob("*.run")), default="0")
        (self.directory / f"{int(newest) + 1}.run").touch(exist_ok=False)
        super().start()


HARMFUL = {name: one for name, one in globals().items() if getattr(one, "finding", "")}


class Steps(SimpleStateMachine):
    """A sound machine whose snapshot loses an order: the steps that each step waits for."""

    names = "abcde"
    workload = Workload(
        "steps",
        st.sampled_from([*product(["link", "unlink", "route"], names, names)]).map(
            lambda words: " ".join(words).encode()
        ),
        queries=[b"links"],
        is_bounded=True,
    )

    def __init__(self):
        self.before = {name: [] for name in self.names}

    def apply(self, command):
        if not re.fullmatch(rb"(link|unlink|route) [a-e] [a-e]", command):
            raise Rejected("unknown")
        verb, first, last = command.decode().split()
        if verb == "route":
            return self.choose([one for one in self.before[last] if first in self.before[one]])
        if verb == "link" and first < last and first not in self.before[last]:
            self.before[last].append(first)
        elif verb == "unlink" and first in self.before[last]:
            self.before[last].remove(first)
        return None

    def choose(self, between):
        return min(between, default="").encode()

    def query(self, query):
        return json.dumps({name: sorted(self.before[name]) for name in self.names}).encode()

    def save(self, path):
        path.write_bytes(self.query(b"links"))

    def load(self, path):
        self.before = json.loads(path.read_text())


class RoutesInOrderOfArrival(Steps):
    """It takes a diamond, and the one command that asks for a route through it."""

    def choose(self, between):
        return "".join(between[:1]).encode()


class OrdersItsNames(Steps):
    def choose(self, between):
        return " ".join({f"{one}{number}" for one in between for number in range(20)}).encode()


class LoadsNoJoin(Steps):
    def load(self, path):
        super().load(path)
        assert not {"a", "b"} <= {*self.before["c"]}


class LoadsTuples(Steps):
    def load(self, path):
        super().load(path)
        self.before["e"] = tuple(self.before["e"]) or []


def subject_of(name):
    machine = globals()[name]
    return Subject(machine, machine.survives, machine.workload, partial(subject_of, name))
