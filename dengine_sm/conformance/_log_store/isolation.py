"""The check of STORE-11: two logs on the same servers must not affect each other.

The name of one log is a prefix of the other's name.
"""

from __future__ import annotations

from typing import Any

from dengine_sm.conformance._harness.findings import describe_error, expect, require
from dengine_sm.conformance._log_store.records import Written, compare_records
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial, place_of, random_name
from dengine_sm.errors import DEngineError
from dengine_sm.log.store import Member, Place
from dengine_sm.storage._model import MismatchError


class _Log:
    """One of the two logs of the check STORE-11, with the contents that it must have.

    Both logs use the same append keys and node names, so that a store could confuse them.
    """

    def __init__(self, trial: StoreTrial, connection: StoreClient) -> None:
        self.trial = trial
        self.connection = connection
        self.name = connection.name
        self.start = Place()
        self.manifest = b""
        self.version = 0
        self.written: Written = {}
        self.blobs: list[tuple[Any, bytes]] = []
        self.calls: dict[int, tuple[int, str, bytes, Place]] = {}

    async def fill(self, keys: list[int]) -> None:
        connection = self.connection
        data = self.name.encode()
        self.calls = {}
        for key in keys:
            call = key, "log", b"%s %d" % (data, key), self.start
            position = await connection.call("append", *call)
            holds = position not in self.written
            require("position for a key that another log has", holds, "an unused one", position)
            self.calls[position] = call
            self.written[position] = call[1:3]

        for number in range(3):
            chunks = [data, b"%d" % number]
            self.blobs.append((await connection.write_blob(chunks), b"".join(chunks)))

        self.manifest = b"%s %d" % (data, len(self.written))
        await connection.publish(self.manifest)
        self.version = (await connection.call("read_manifest"))[1]

    async def trim(self) -> None:
        last = (await self.connection.read_to(max(self.written), self.start))[-1]
        await self.connection.call("trim", last.position)
        await self.connection.call("trim_blobs", self.blobs[-1][0])
        self.start = place_of(last)
        self.written = {}
        self.blobs = self.blobs[-1:]
        self.calls = {}

    async def compare(self, when: str) -> None:
        """Compare the log with its expected contents, on a new connection with empty caches."""
        try:
            other = await self.connection.another()
            expect(f"the identity {when}", self.connection.identity, other.identity)
            for position, call in [*self.calls.items()][:1]:
                expect(f"a repeated append {when}", position, await other.call("append", *call))

            end = max([await other.call("tail", self.start), *self.written])
            compare_records(when, self.written, await other.read_to(end, self.start))
            for reference, data in self.blobs:
                expect(f"a blob {when}", data, await other.read_blob(reference))

            manifest = (*await other.call("read_manifest"),)
            expect(f"the manifest {when}", (self.manifest, self.version), manifest)
            await other.close()
        except DEngineError as exc:
            raise MismatchError(f"a log {when}", "no error", describe_error(exc)) from exc


async def neighbours(trial: StoreTrial) -> None:
    """STORE-11: each log is made, filled, trimmed and closed beside the other."""
    # One log's name is the other's plus a digit. A store that appends numbers to a log's name would
    # then confuse "name" + "12" with "name1" + "2".
    stem = random_name()[:-1]
    keys = [trial.key() for _ in range(36)]

    long = _Log(trial, *await trial.new_log(1, trial.new_name(stem + "1")))
    await long.fill(keys[:12])
    short = _Log(trial, *await trial.new_log(1, trial.new_name(stem)))
    await short.fill(keys[:24])
    await long.compare("after another log was made and filled")
    await short.compare("beside an older log")

    await short.trim()
    await long.compare("after another log was trimmed")
    # Until this call, the manifests of the two logs have had the same version numbers.
    await short.fill(keys[24:])
    await long.compare("after another log was filled again")

    await long.fill(keys[12:])
    # The log `long` gets more records than `short`, so that its trim covers all of the positions
    # that `short` uses.
    await long.fill([trial.key() for _ in range(12)])
    await long.trim()
    await short.compare("after another log was filled and trimmed")

    await _members(trial, long, short)
    await long.connection.close()
    await short.compare("after another log was closed")


async def _members(trial: StoreTrial, one: _Log, other: _Log) -> None:
    async def see_themselves() -> bool:
        for log in one, other:
            await log.connection.call("announce", Member("node", log.name, 0, 1))
        seen = [await log.connection.call("members") for log in (one, other)]
        for log, members in zip((one, other), seen, strict=True):
            foreign = [member.address for member in members if member.address != log.name]
            expect("addresses of another log's nodes in members", [], foreign)
        return all(seen)

    await trial.until("a node in members whose name another log has, too", see_themselves)
