"""The fault scenarios of the check NODES, one for each call that a node makes of a store.

A scenario makes its call through `disturbed`, which injects the fault, and lets a second caller
(the *rival*) compete with the call. The scenario then checks what must hold afterwards.
"""

from __future__ import annotations

from typing import Any

from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._hosts.agent import digest
from dengine_sm.conformance._hosts.host import Host
from dengine_sm.conformance._hosts.life import Disturbed, Life
from dengine_sm.conformance._log_store.trial import StoreTrial, own, place_of
from dengine_sm.log.store import Place, Record

FAULTS = {
    "create": "kill pause",
    "open": "fail",
    "append": "kill fail cancel pause",
    "read": "fail cancel pause",
    "tail": "fail cancel",
    "trim": "kill cancel pause",
    "write_blob": "kill fail cancel pause",
    "read_blob": "fail cancel pause",
    "trim_blobs": "kill cancel pause",
    "read_manifest": "fail cancel pause",
    "swap_manifest": "kill fail fill cancel pause",
    "announce": "kill fail cancel",
    "members": "cancel",
    "describe": "cancel",
}
"""The faults to inject into each scenario. A scenario is the method of `Calls` that has this name.
"""
_MANIFEST_BYTES = 30_000
"""About the size of a manifest with the most snapshots that a node retains."""


class Calls:
    """The scenarios that inject a fault into one call of a store, each as a public method.

    They use a log of their own. A process that gets no faults (the witness) prepares and checks
    that log.
    """

    def __init__(self, life: Life, trial: StoreTrial, name: str, identity: str) -> None:
        self._life = life
        self._trial = trial
        self.name = name
        self._identity = identity
        self._witness = life.witness
        self._place = Place()
        self._unread: list[tuple[int, bytes]] = []

    async def _call(self, *call: Any) -> Any:
        return await self._witness.ask("call", *call)

    def _new_append(self) -> tuple[str, int, str, bytes, Place]:
        data = b"record %d" % next(self._life.numbers)
        return "append", self._life.rng.randrange(1, 2**63), "log", data, self._place

    async def _append(self, host: Host) -> None:
        call = self._new_append()
        self._unread.append((await host.ask("call", *call), call[3]))

    async def _records(self, after: Place) -> list[Record] | None:
        rows = await self._witness.ask("records", after)
        return None if rows is None else [Record(*row) for row in rows]

    async def _catch_up(self) -> list[Record]:
        """Read and return the records that were appended since the previous call of this method.

        They must be exactly the records whose appends the store has acknowledged in that time.
        """
        records = await self._records(self._place)
        require("records that no trim covers", records is not None, "all of them", "PurgedError")
        observed = [(record.position, record.data) for record in own(records or [])]
        expect("the records that were acknowledged", sorted(self._unread), observed)
        assert records
        self._place = place_of(records[-1])
        self._unread = []
        return records

    async def _fill(self) -> tuple[Place, list[Record]]:
        """Append three records, and read all records that this object has not read yet.

        Return the place from which the reading began, and the records.
        """
        start = self._place
        for _ in range(3):
            await self._append(self._witness)
        return start, await self._catch_up()

    async def create(self, disturbed: Disturbed) -> None:
        call = "open", self._trial.new_name(), ""
        attempt = await disturbed(*call, rival=lambda host: host.ask("call", *call))
        identities = [await self._call(*call)]
        if attempt.has_returned:
            identities.append(attempt.value)
        for identity in identities:
            expect("the identity of a log that two nodes create", attempt.rival, identity)

    async def open(self, disturbed: Disturbed) -> None:
        await disturbed("open", self.name, "", rival=self._append)
        expect("the identity of the log", self._identity, await self._call("open", self.name, ""))
        await self._catch_up()

    async def append(self, disturbed: Disturbed) -> None:
        async def rival(host: Host) -> Any:
            early = await host.ask("records", self._place)
            await self._append(host)
            return early

        call = self._new_append()
        attempt = await disturbed(*call, rival=rival)
        if attempt.outcome != "refused":
            position = attempt.value if attempt.has_returned else await self._call(*call)
            self._unread.append((position, call[3]))
        _expect_start("records that were read before", await self._catch_up(), attempt.rival)

    async def read(self, disturbed: Disturbed) -> None:
        start, records = await self._fill()

        async def rival(host: Host) -> None:
            await host.ask("call", "trim", records[1].position)
            await self._append(host)

        attempt = await disturbed("read", start, rival=rival, in_a_race="PurgedError")
        records += await self._catch_up()
        if attempt.has_returned:
            _expect_start("what read returns beside a trim", records, attempt.value)

    async def tail(self, disturbed: Disturbed) -> None:
        await self._append(self._witness)
        least = self._unread[-1][0]
        attempt = await disturbed("tail", self._place, rival=self._append)
        if attempt.has_returned:
            require("tail", attempt.value >= least, f"at least {least}", attempt.value)
        await self._catch_up()

    async def trim(self, disturbed: Disturbed) -> None:
        start, records = await self._fill()
        await self._append(self._witness)
        await disturbed("trim", self._place.position, rival=self._append)

        places = [start, *map(place_of, records)]
        records += await self._catch_up()
        for start_index, place in enumerate(places):
            if (left := await self._records(place)) is not None:
                expect("the records that a trim has left", own(records[start_index:]), own(left))

    def _chunks(self) -> list[bytes]:
        return [self._life.rng.randbytes(100) for _ in range(2)]

    async def _blob(self, host: Host) -> tuple[Any, bytes]:
        """Write a blob and publish a manifest; return the blob's reference and its data."""
        chunks = self._chunks()
        reference = await host.ask("call", "write_blob", chunks)
        await host.ask("call", "publish", chunks[0])
        return reference, b"".join(chunks)

    async def _expect_blob(self, reference: Any, data: bytes) -> None:
        observed = await self._call("read_blob", reference)
        expect("a blob that no trim covers", digest(data), digest(observed))

    async def write_blob(self, disturbed: Disturbed) -> None:
        async def rival(host: Host) -> tuple[Any, bytes]:
            await host.ask("call", "open", self.name, self._identity)
            return await self._blob(host)

        chunks = self._chunks()
        attempt = await disturbed("write_blob", chunks, rival=rival)
        await self._expect_blob(*attempt.rival)
        if attempt.has_returned:
            await self._expect_blob(attempt.value, b"".join(chunks))

    async def read_blob(self, disturbed: Disturbed) -> None:
        old, data = await self._blob(self._witness)
        new, _ = await self._blob(self._witness)
        attempt = await disturbed(
            "read_blob", old, rival=lambda host: host.ask("call", "trim_blobs", new)
        )
        if attempt.has_returned and not (attempt.value is None and attempt.has_raced):
            expect("what read_blob yields", digest(data), digest(attempt.value))

    async def trim_blobs(self, disturbed: Disturbed) -> None:
        old, data = await self._blob(self._witness)
        kept = await self._blob(self._witness)
        attempt = await disturbed("trim_blobs", kept[0], rival=self._blob)
        await self._expect_blob(*kept)
        await self._expect_blob(*attempt.rival)
        if (left := await self._call("read_blob", old)) is not None:
            expect("a blob that a trim has left", digest(data), digest(left))

    async def _publish(self, host: Host) -> Any:
        await host.ask("call", "publish", b"manifest %d" % next(self._life.numbers))
        return await host.ask("call", "read_manifest")

    async def read_manifest(self, disturbed: Disturbed) -> None:
        old = await self._publish(self._witness)
        attempt = await disturbed("read_manifest", rival=self._publish)
        if attempt.has_returned and attempt.value != attempt.rival:
            expect("the manifest and its version", old, attempt.value)

    async def swap_manifest(self, disturbed: Disturbed) -> None:
        _, version = await self._publish(self._witness)
        ours, theirs = (self._life.rng.randbytes(_MANIFEST_BYTES) for _ in range(2))

        async def rival(host: Host) -> bytes:
            await host.ask("call", "swap_manifest", theirs, version)
            return bytes((await host.ask("call", "read_manifest"))[0])

        attempt = await disturbed("swap_manifest", ours, version, rival=rival)
        may_lose = attempt.has_raced or not attempt.has_returned
        winner = theirs if may_lose and attempt.rival == theirs else ours
        for manifest in attempt.rival, (await self._call("read_manifest"))[0]:
            expect("the manifest after two swaps of one version", digest(winner), digest(manifest))

    async def announce(self, disturbed: Disturbed) -> None:
        await disturbed("announce", "victim", "", self._place.position, 1, rival=self._append)
        await self._call("members")
        await self._catch_up()

    async def members(self, disturbed: Disturbed) -> None:
        await disturbed("members", rival=self._append)
        await self._catch_up()

    async def describe(self, disturbed: Disturbed) -> None:
        await disturbed("describe", rival=self._append)
        await self._catch_up()


def _expect_start(what: str, records: list[Record], rows: list[Any]) -> None:
    """Expect `rows`, the records that a process has returned, to be a prefix of `records`."""
    expect(what, records[: len(rows)], [Record(*row) for row in rows])
