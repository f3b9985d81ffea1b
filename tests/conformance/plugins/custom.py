"""A sound machine with its own commands, in several formats, and variants with one mistake."""

from __future__ import annotations

import asyncio
import copy
import json
import os
import re
import sqlite3
import struct
import threading
import time
import zlib
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal, InvalidOperation
from functools import cache, partial

import attrs
import cbor2
from hypothesis import strategies as st

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    CorruptionError,
    LogId,
    NotRunningError,
    Outcome,
    StorageError,
    Survives,
)
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.errors import QueryError
from dengine_sm.files import storage_errors, sync_path
from dengine_sm.snapshots import checksum_of

NAMES = st.sampled_from(["ann", "bob", "cy"])
COMMANDS = st.one_of(
    st.fixed_dictionaries({"op": st.just("open"), "name": NAMES, "note": st.just("new")}),
    st.fixed_dictionaries({"op": st.just("add"), "name": NAMES, "amount": st.integers(-5, 9)}),
    st.fixed_dictionaries({"op": st.just("close"), "name": NAMES}),
)
READS = {name: lambda bank, name=name: bank.get(name.encode()) for name in ("ann", "bob", "cy")}


class RefusedError(Exception):
    pass


def require(condition):
    if not condition:
        raise RefusedError


class Bank(BaseStateMachine):
    """Accounts as `[number, balance, note]`, by name. `flush` and `stop` write them to a file."""

    snapshot_format = "bank/1"
    clause = finding = ""
    workload = Workload("bank", COMMANDS.map(lambda one: json.dumps(one).encode()), READS)
    state = None

    def start(self):
        if self.state is None:
            path = self.directory / "bank"
            self.restore(path.read_text() if path.exists() else "[[0, 0], 0, {}]")

    def stop(self):
        if self.state is not None:
            self.flush()
        self.state = None

    def flush(self):
        if self.survives is not Survives.NOTHING:
            (self.directory / "new").write_text(self.dump())
            (self.directory / "new").replace(self.directory / "bank")

    def now(self):
        if self.state is None:
            raise NotRunningError("the bank is stopped")
        return self.state

    def dump(self):
        last, accounts = self.now()
        return json.dumps([attrs.astuple(last), self.opened, accounts])

    def restore(self, text):
        last, self.opened, accounts = json.loads(text)
        self.state = LogId(*last), accounts

    def last_applied(self):
        return self.now()[0]

    def len(self):
        return len(self.now()[1])

    def get(self, key):
        account = self.now()[1].get(key.decode("latin-1"))
        return account and json.dumps(account).encode()

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "bank").write_text(self.dump())
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.now()
        self.restore((snapshot_path / "bank").read_text())

    async def apply_chunk(self, chunk):
        accounts = dict(self.now()[1])
        results = [ApplyResult(entry.index, self.outcome(accounts, entry.data)) for entry in chunk]
        self.state = chunk[-1].log_id, accounts
        return results

    def outcome(self, accounts, data):
        with suppress(RefusedError):
            if data:
                self.execute(accounts, self.parse(data))
            return Outcome.APPLIED
        return Outcome.REJECTED

    def parse(self, data):
        with suppress(ValueError, RecursionError):
            return json.loads(data)
        raise RefusedError

    def execute(self, accounts, command):
        match command:
            case {"op": "open", "name": str(name), "note": note}:
                require(name not in accounts and self.is_note(note))
                self.opened += 1
                accounts[name] = [self.opened, 0, note]
            case {"op": "add", "name": str(name), "amount": amount}:
                require(name in accounts and self.is_amount(amount))
                number, balance, note = accounts[name]
                require(self.is_balance(balance + amount))
                accounts[name] = [number, balance + amount, note]
            case {"op": "close", "name": str(name)}:
                require(accounts.pop(name, None))
            case _:
                raise RefusedError

    def is_note(self, note):
        return isinstance(note, str)

    def is_amount(self, amount):
        return type(amount) is int

    def is_balance(self, balance):
        return 0 <= balance < 2**63


class DurableBank(Bank):
    survives = Survives.KILL


class CborBank(Bank):
    workload = Workload("bank", COMMANDS.map(cbor2.dumps), READS)

    def parse(self, data):
        with suppress(cbor2.CBORError):
            return cbor2.loads(data)
        raise RefusedError


class WordBank(Bank):
    workload = Workload(
        "bank", COMMANDS.map(lambda one: " ".join(map(str, words(one))).encode()), READS
    )

    def parse(self, data):
        op, name, last = [*data.decode("latin-1").split(" "), "", ""][:3]
        return {"op": op, "name": name, "note": last, "amount": self.number(last)}

    def number(self, word):
        return int(word) if re.fullmatch(r"-?[0-9]{1,18}", word) else None


def words(command):
    return [command[key] for key in ("op", "name", "note", "amount") if key in command]


def packed(command):
    op, name = command["op"].encode(), command["name"].encode()
    return struct.pack(">c4sd", op[:1], name, command.get("amount", 0))


class PackedBank(Bank):
    workload = Workload("bank", COMMANDS.map(packed), READS)

    def parse(self, data):
        require(len(data) == 13)
        op, name, amount = struct.unpack(">c4sd", data)
        op = {b"o": "open", b"a": "add", b"c": "close"}.get(op)
        name = name.rstrip(b"\0").decode("latin-1")
        return {"op": op, "name": name, "note": "", "amount": self.number(amount)}

    def number(self, amount):
        return int(amount) if amount.is_integer() else None


# Hostile commands


class TrustsTheTypeOfAField(Bank):
    clause, finding = "APPLY-5", "TypeError"

    def is_amount(self, amount):
        return True


class OverflowsItsStack(Bank):
    clause, finding = "APPLY-5", "(?s)RecursionError.*advice .*reject_deep_json"

    def parse(self, data):
        with suppress(ValueError):
            return json.loads(data)
        raise RefusedError


class ReadsNoLargeBalance(Bank):
    clause, finding = "APPLY-5", "the read (get|ann|bob|cy) fails"

    def is_balance(self, balance):
        return balance >= 0

    def get(self, key):
        account = self.now()[1].get(key.decode("latin-1"))
        return account and struct.pack(">qq", *account[:2])


class SnapshotsNoSurrogate(Bank):
    clause, finding = "APPLY-5", "generate_snapshot_data fails"

    def dump(self):
        return json.dumps(json.loads(super().dump()), ensure_ascii=False)


class CopiesADeepNote(Bank):
    clause, finding = "APPLY-5", "(?s)RecursionError.*advice .*reject_deep_json"

    def is_note(self, note):
        return True

    def dump(self):
        copy.deepcopy(self.now())
        return super().dump()


class RestartsWithNoNan(DurableBank):
    clause, finding = "APPLY-5", "start fails"

    def is_note(self, note):
        return isinstance(note, str | float)

    def start(self):
        if (path := self.directory / "bank").exists():
            json.loads(path.read_text(), parse_constant=int)
        super().start()


class StoresBytesAsJson(CborBank):
    clause, finding = "APPLY-5", "not JSON serializable"

    def is_note(self, note):
        return isinstance(note, str | bytes)


class ConvertsAnyDigits(WordBank):
    clause, finding = "APPLY-5", "ValueError"

    def number(self, word):
        return int(word) if re.fullmatch(r"-?[0-9]+", word) else None


class RoundsInfinity(PackedBank):
    clause, finding = "APPLY-5", "OverflowError"

    def number(self, amount):
        return int(amount) if amount == amount else None


def noting(note):
    """Return the workload with another note in each new account."""
    commands = COMMANDS.map(lambda one: json.dumps(one).replace("new", note).encode())
    return attrs.evolve(Bank.workload, commands=commands)


class RoundsAnyDecimal(Bank):
    clause, finding = "APPLY-5", "InvalidOperation"
    workload = noting("1.50")

    def is_note(self, note):
        try:
            fee = Decimal(note if isinstance(note, str) else "")
        except (InvalidOperation, ValueError):
            return False
        return fee.is_finite() and fee.quantize(Decimal("0.01")) >= 0


class AddsAMonthToAnyDate(Bank):
    clause, finding = "APPLY-5", "date value out of range"
    workload = noting("2025-03-01")

    def is_note(self, note):
        with suppress(ValueError, TypeError):
            return date.fromisoformat(note) + timedelta(30)


class RollsBackTheWholeChunk(Bank):
    clause, finding = "APPLY-5", "a chunk with hostile commands|after that chunk"

    def is_amount(self, amount):
        if type(amount) is not int:
            raise TypeError
        return True

    def outcome(self, accounts, data):
        try:
            return super().outcome(accounts, data)
        except TypeError:
            accounts.clear()
            accounts.update(self.now()[1])
            return Outcome.REJECTED


# Traces of rejected commands


class BurnsANumberOnABadNote(Bank):
    """Its snapshots have the last number that was used, and its memory the last that was drawn."""

    clause, finding = "APPLY-5", "a replica that installed a snapshot"
    burnt = 0

    def is_note(self, note):
        self.burnt += not isinstance(note, str)
        return isinstance(note, str)

    def execute(self, accounts, command):
        super().execute(accounts, command)
        if command["op"] == "open":
            accounts[command["name"]][0] += self.burnt


class CachesAnOverdraft(DurableBank):
    """The cache of balances survives a rollback; snapshots have it, and its file does not."""

    clause, finding = "APPLY-5", "a replica that restarted"

    def start(self):
        self.overdrawn = []
        super().start()

    def execute(self, accounts, command):
        match command:
            case {"op": "add", "name": str(name), "amount": int(amount)} if name in accounts:
                require(accounts[name][0] not in self.overdrawn)
                if -6 < accounts[name][1] + amount < 0 and amount < -1:
                    self.overdrawn.append(accounts[name][0])
        super().execute(accounts, command)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "cache").write_text(json.dumps(self.overdrawn))
        return await super().generate_snapshot_data(new_snapshot_dir, last_included)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        await super().apply_snapshot_from_file(metadata, snapshot_path)
        self.overdrawn = json.loads((snapshot_path / "cache").read_text())


# Size


class BindsTooManyParameters(Bank):
    clause, finding = "APPLY-4", "too many SQL variables"

    async def apply_chunk(self, chunk):
        if len(chunk) > 999:
            raise RuntimeError("too many SQL variables")
        return await super().apply_chunk(chunk)


class LosesAnAccountWhenItCompacts(Bank):
    clause, finding = "APPLY-4", "after many chunks"
    _chunks = 0

    async def apply_chunk(self, chunk):
        self._chunks += 1
        if self._chunks % 1024 == 0 and self.len() > 100:
            self.now()[1].popitem()
        return await super().apply_chunk(chunk)


class ReadsTheFirstPageOnly(Bank):
    clause, finding = "APPLY-4", "does not find"

    def get(self, key):
        account = super().get(key)
        return account if account and json.loads(account)[0] <= 1000 else None


class CountsTheFirstPageOnly(Bank):
    clause, finding = "APPLY-4", r"len\(\) of a large state"
    workload = attrs.evolve(
        Bank.workload,
        grow=lambda n, text: json.dumps({"op": "open", "name": str(n), "note": text}).encode(),
    )

    def len(self):
        return min(super().len(), 1000)


class SnapshotsTheFirstPageOnly(Bank):
    clause, finding = "SNAP-2", "a replica that installed a snapshot"

    def dump(self):
        *head, accounts = json.loads(super().dump())
        return json.dumps([*head, dict(list(accounts.items())[:2048])])


class SnapshotsOnePageOfSavings(Bank):
    """Savings accounts are a second table."""

    clause, finding = "SNAP-2", "a replica that installed a snapshot"
    workload = attrs.evolve(
        CountsTheFirstPageOnly.workload,
        commands=Bank.workload.commands | st.just(b'{"op": "save", "name": "ann"}'),
    )

    def execute(self, accounts, command):
        match command:
            case {"op": "save", "name": str(name)}:
                accounts[f"savings/{name}"] = [0, 0, ""]
            case _:
                super().execute(accounts, command)

    def dump(self):
        *head, accounts = json.loads(super().dump())
        for name in [name for name in accounts if name.startswith("savings/")][1000:]:
            del accounts[name]
        return json.dumps([*head, accounts])


class FlushesNoMoreAfterManyChunks(DurableBank):
    clause, finding = "CRASH-2", "a large state"
    chunks = 0

    async def apply_chunk(self, chunk):
        self.chunks += 1
        return await super().apply_chunk(chunk)

    def flush(self):
        text = self.dump()  # first, or a thread that pauses after the check writes a later state
        if self.chunks < 1000:
            (self.directory / "new").write_text(text)
            (self.directory / "new").replace(self.directory / "bank")


class LoadsAllFilesForASnapshot(DurableBank):
    """Long names are files; memory has their numbers."""

    clause, finding = "SNAP-4", "Python objects to read all rows"

    def execute(self, accounts, command):
        if isinstance(command, dict) and len(name := str(command.get("name"))) > 1000:
            (self.directory / f"{self.opened}.name").write_text(name)
            command = command | {"name": str(self.opened)}
        super().execute(accounts, command)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        names = [path.read_bytes() for path in self.directory.glob("*.name")]
        (new_snapshot_dir / "names").write_bytes(b"".join(names))
        return await super().generate_snapshot_data(new_snapshot_dir, last_included)


# Queries


class QueryBank(Bank):
    workload = attrs.evolve(Bank.workload, queries=[b"above -1", b"above 3", b"nonsense"])

    def handle_query(self, query):
        least = self.least(query)
        accounts = self.now()[1]
        return json.dumps({name: one for name, one in accounts.items() if one[1] > least}).encode()

    def least(self, query):
        if not re.fullmatch(rb"above -?[0-9]{1,18}", query):
            raise QueryError("expected: above NUMBER")
        return int(query[6:])


class CachesAnswersForEver(QueryBank):
    clause, finding = "READ-5", "the state after queries"

    def start(self):
        self.handle_query = cache(super().handle_query)
        super().start()


class DrawsANumberForAQuery(QueryBank):
    clause, finding = "READ-5", "the state after queries"

    def handle_query(self, query):
        self.opened += 1
        return super().handle_query(query)


class AnswersFromAnUnfinishedChunk(QueryBank):
    clause, finding = "READ-5", "in another thread"

    async def apply_chunk(self, chunk):
        before = self.now()
        self.state = before[0], {"draft": [0, 9, ""]}
        time.sleep(0.001)
        self.state = before
        return await super().apply_chunk(chunk)


class TakesABadQueryForDamage(QueryBank):
    clause, finding = "READ-5", "an answer, or QueryError\n.*CorruptionError"

    def least(self, query):
        if not query.isascii():
            raise CorruptionError("malformed")
        return super().least(query)


class ExecutesACommandAsAQuery(QueryBank):
    clause, finding = "READ-5", "the state after a hostile query"

    def least(self, query):
        self.outcome(self.now()[1], query)
        return super().least(query)


class GaugedBank(Bank):
    def prometheus_metrics(self):
        balances = [account[1] for account in self.now()[1].values()]
        return {"bank_accounts": len(balances), "bank_is_empty": not balances}


class DrawsANumberForItsGauges(GaugedBank):
    clause, finding = "READ-6", r"after prometheus_metrics\(\)"

    def prometheus_metrics(self):
        self.opened += 1
        return super().prometheus_metrics()


class AveragesNoAccounts(GaugedBank):
    clause, finding = "READ-6", r"(?s)ZeroDivisionError.*custom.py:\d+"

    def prometheus_metrics(self):
        balances = [account[1] for account in self.now()[1].values()]
        return {"bank_mean_balance": sum(balances) / len(balances)}


class LabelsItsGauges(GaugedBank):
    clause, finding = "READ-6", "without labels"

    def prometheus_metrics(self):
        return {f'bank_balance{{name="{name}"}}': one[1] for name, one in self.now()[1].items()}


class HasAGaugeForEachAccount(GaugedBank):
    clause, finding = "READ-6", "at most 1000 gauges"

    def prometheus_metrics(self):
        return {f"bank_balance_{one[0]}": one[1] for one in self.now()[1].values()}


class DecodesAnyKey(Bank):
    clause, finding = "READ-3", "a hostile key\n.*\n.*UnicodeDecodeError"

    def get(self, key):
        return super().get(key.decode().encode())


# Damage


class CheckedBank(DurableBank):
    """Its file has a checksum."""

    def dump(self):
        text = super().dump()
        return f"{self.checksum(text)} {text}"

    def checksum(self, text):
        return str(zlib.crc32(text.encode()))

    def start(self):
        if self.state is None and not (self.directory / "bank").exists():
            self.opened, self.state = 0, (LogId.ZERO, {})
        try:
            super().start()
        except ValueError as exc:
            raise CorruptionError(f"the bank is damaged: {exc}") from exc

    def restore(self, text):
        checksum, _, text = text.partition(" ")
        if checksum != self.checksum(text):
            raise ValueError("wrong checksum")
        super().restore(text)


class ChecksOnlyTheLength(CheckedBank):
    clause, finding = "READ-4", "is flipped"

    def checksum(self, text):
        return str(len(text))


class ChecksNoNumbers(CheckedBank):
    clause, finding = "READ-4", "is flipped"

    def checksum(self, text):
        return super().checksum(re.sub(r"\d", "0", text))


# Texts


class SplitsAtAnyLineEnd(Bank):
    clause, finding = "APPLY-5", "apply_snapshot_from_file fails"

    def dump(self):
        return super().dump().replace("\\u2028", "\u2028")

    def restore(self, text):
        super().restore(text.splitlines()[0])


class SplitsItsJournalAtAnyLineEnd(DurableBank):
    """Only a start after a kill reads what `flush` has written."""

    clause, finding = "CRASH-2", "start fails"

    def flush(self):
        (self.directory / "bank").write_text(self.dump().replace("\\u0085", "\x85"))

    def stop(self):
        if self.state is not None:
            super().flush()
        self.state = None

    def restore(self, text):
        super().restore(text.splitlines()[0])

    def execute(self, accounts, command):
        super().execute(accounts, command)
        accounts.setdefault(f"seen {command['name']}", [0, 0, ""])


# Snapshots


class LinksItsFileIntoASnapshot(DurableBank):
    clause, finding = "SNAP-2", "the files of a finished snapshot"

    def flush(self):
        (self.directory / "bank").write_text(self.dump())

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        self.flush()
        (new_snapshot_dir / "bank").hardlink_to(self.directory / "bank")
        return checksum_of(new_snapshot_dir)


class TakesTheNameOfTheMetadata(Bank):
    clause, finding = "SNAP-2", "a file named 'SNAPSHOT'"

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "SNAPSHOT").write_text("layout 1")
        return await super().generate_snapshot_data(new_snapshot_dir, last_included)


class KeepsUsingTheSnapshot(Bank):
    clause, finding = "SNAP-2", "FileNotFoundError"
    installed = None

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.installed = snapshot_path / "bank"

    def now(self):
        if path := self.installed:
            self.installed = None
            self.restore(path.read_text())
        return super().now()


class ThreadedBank(Bank):
    """A thread writes the pinned state."""

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        self.pinned, self.chunks = self.dump(), 0
        await asyncio.to_thread(lambda: (new_snapshot_dir / "bank").write_text(self.pinned))
        return checksum_of(new_snapshot_dir)


class DropsItsPinAfterManyChunks(ThreadedBank):
    clause, finding = "SNAP-1", "a snapshot under heavy writing"
    chunks = 0

    async def apply_chunk(self, chunk):
        self.chunks += 1
        if self.chunks > 1000:
            self.pinned = self.dump()
        return await super().apply_chunk(chunk)


# Idle readers


class AuditedBank(DurableBank):
    """Each chunk also changes a row in SQLite, which readers look at."""

    def start(self):
        super().start()
        self.readers = threading.local()
        self.db = sqlite3.connect(self.directory / "audit", isolation_level=None)
        self.db.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS audit(last)")
        self.db.execute("INSERT INTO audit VALUES (0), (0), (0)")

    async def apply_chunk(self, chunk):
        self.db.execute("UPDATE audit SET last = ?", [chunk[-1].index])
        return await super().apply_chunk(chunk)

    def stop(self):
        self.db.close()
        super().stop()


class ClosedWhenCollected(sqlite3.Connection):
    """From Python 3.13 on, a plain connection warns if it is collected while it is open."""

    def __del__(self):
        self.close()


class LeavesACursorOpen(AuditedBank):
    clause, finding = "READ-1", "beside an idle reader"

    def get(self, key):
        # Left to the garbage collector, the earlier connections can use up all descriptors.
        if earlier := getattr(self.readers, "cursor", None):
            earlier.close()
            earlier.connection.close()

        db = ClosedWhenCollected(self.directory / "audit", check_same_thread=False)
        self.readers.cursor = db.execute("SELECT * FROM audit")
        return super().get(key)


class KeepsAFileOpenForEachThread(DurableBank):
    clause, finding = "START-2", "files that are open after stop"
    readers = threading.local()

    def start(self):
        with storage_errors(self.directory, "open"):
            self.directory.mkdir(exist_ok=True)
            super().start()

    def get(self, key):
        if not hasattr(self.readers, "file"):
            self.readers.file = (self.directory / "index").open("a")
        return super().get(key)


# Rare states and instants


class DerivesItsCounterFromASnapshot(Bank):
    """It is wrong only if the newest account was closed, and an older one is left."""

    clause, finding = "SNAP-2", "install|a third|the state"

    def restore(self, text):
        super().restore(text)
        if self.len() == 2:
            self.opened = max(number for number, *_ in self.now()[1].values())


class SavesItsIdAfterItsAccounts(DurableBank):
    clause, finding = "CRASH-1", "killed after change . of its files"
    saved = (0, 0)

    def flush(self):
        last, *rest = json.loads(self.dump())
        for one in (self.saved, last):
            (self.directory / "new").write_text(json.dumps([one, *rest]))
            (self.directory / "new").replace(self.directory / "bank")
        self.saved = last


class StoresTheIdOfAnEmptyChunk(DurableBank):
    """Stores the new id beside the accounts of the last flush, since "nothing has changed"."""

    clause = "CRASH-1"
    finding = (
        r"(?s)is older than its last_applied.*: an entry without data.*\n +the process is killed"
    )

    async def apply_chunk(self, chunk):
        results = await super().apply_chunk(chunk)

        if self.is_simple(chunk, results) and (self.directory / "bank").exists():
            _, opened, accounts = json.loads((self.directory / "bank").read_text())
            self.store([attrs.astuple(chunk[-1].log_id), opened, self.patched(accounts)])
        return results

    def is_simple(self, chunk, results):
        return not any(entry.data for entry in chunk)

    def patched(self, accounts):
        return accounts

    def store(self, record):
        (self.directory / "new").write_text(json.dumps(record))
        (self.directory / "new").replace(self.directory / "bank")


class StoresTheIdOfARejectedChunk(StoresTheIdOfAnEmptyChunk):
    finding = r"(?s)is older than its last_applied.*which is rejected\n +the process is killed"

    def is_simple(self, chunk, results):
        return not any(result.succeeded for result in results)


class StoresAClosedAccountAtOnce(StoresTheIdOfAnEmptyChunk):
    finding = r'its last_applied(?s:.*)"op": "close".*\n +the process is killed'

    def is_simple(self, chunk, results):
        return len(chunk) == 1 and results[0].succeeded and b'"close"' in chunk[0].data

    def patched(self, accounts):
        return {name: one for name, one in accounts.items() if name in self.now()[1]}


class FlushesOnlyAfterAChange(DurableBank):
    """A bank whose flush may forget the id of a chunk without effect, which loses no write."""

    is_dirty = False

    async def apply_chunk(self, chunk):
        before = self.now()[1]
        results = await super().apply_chunk(chunk)
        self.note_chunk(chunk, before != self.now()[1])
        return results

    def note_chunk(self, chunk, has_changed):
        self.is_dirty |= has_changed

    def flush(self):
        if self.is_dirty:
            super().flush()
        self.is_dirty = False

    def stop(self):
        self.is_dirty = True
        super().stop()


class TakesAnEmptyChunkForClean(FlushesOnlyAfterAChange):
    clause = "CRASH-2"
    finding = r"went back after the crash(?s:.*)an entry without data.*\n +flush"

    def note_chunk(self, chunk, has_changed):
        self.is_dirty = any(entry.data for entry in chunk)


class SyncsOnlyTheIdOfAnEmptyChunk(DurableBank):
    """Each chunk writes the accounts, so a kill loses none. The id has a file of its own."""

    survives = Survives.POWER_LOSS
    clause = "CRASH-3"
    finding = r"is older than its last_applied(?s:.*)an entry without data.*\n +power fails"

    def start(self):
        super().start()
        if (path := self.directory / "id").exists():
            last, accounts = self.now()
            self.state = max(last, LogId(*json.loads(path.read_text() or "[0, 0]"))), accounts

    async def apply_chunk(self, chunk):
        results = await super().apply_chunk(chunk)

        if any(entry.data for entry in chunk):
            (self.directory / "bank").write_text(self.dump())
        else:
            (self.directory / "id").write_text(json.dumps(attrs.astuple(chunk[-1].log_id)))
            sync_path(self.directory / "id")
            sync_path(self.directory)
        return results

    def flush(self):
        (self.directory / "bank").write_text(self.dump())
        sync_path(self.directory / "bank")
        sync_path(self.directory)


class JournalBank(DurableBank):
    """Each chunk appends the changed accounts as a line, which has a checksum."""

    def start(self):
        if self.state is None:
            self.opened, self.state = 0, (LogId.ZERO, {})
            self.journal = (self.directory / "journal").open("a+b", buffering=0)
            self.journal.seek(0)
            *lines, torn = self.journal.read().split(b"\n")
            self.cut(self.journal.tell() - len(torn))
            for line in lines:
                self.replay(line)

    def cut(self, size):
        self.journal.truncate(size)

    def replay(self, line):
        if line[:8] != b"%08x" % zlib.crc32(line[8:]):
            raise CorruptionError("the journal is damaged")
        last, self.opened, changes = json.loads(line[8:])
        accounts = {name: one for name, one in (self.now()[1] | changes).items() if one}
        self.state = LogId(*last), accounts

    async def apply_chunk(self, chunk):
        before, results = self.now()[1], await super().apply_chunk(chunk)
        last, after = self.now()
        changes = {
            one: after.get(one) for one in before | after if before.get(one) != after.get(one)
        }
        record = json.dumps([attrs.astuple(last), self.opened, changes]).encode()
        with storage_errors(self.directory, "write"):
            if self.journal.write(b"%08x%b\n" % (zlib.crc32(record), record)) < len(record) + 9:
                raise StorageError("the disk is full")
        return results

    def flush(self):
        pass

    def stop(self):
        self.journal.close()
        self.state = None


class AppendsBehindATornRecord(JournalBank):
    clause, finding = "CRASH-4", "the journal is damaged"

    def cut(self, size):
        pass


class SkipsADamagedRecord(JournalBank):
    clause, finding = "READ-4", "after its files are damaged"

    def replay(self, line):
        with suppress(CorruptionError):
            super().replay(line)


class TakesAFailedReadForAbsent(JournalBank):
    clause, finding = "READ-4", "I/O begins to fail"

    def get(self, key):
        with suppress(OSError):
            os.pread(self.journal.fileno(), 1, 0)
            return super().get(key)


class CompactsBesideApplying(JournalBank):
    clause, finding = "CRASH-2", r"flush\(\) is paused|beside flush"

    def flush(self):
        if self.len() < 2000:
            size = os.fstat(self.journal.fileno()).st_size
            time.sleep(0.002)
            self.cut(size)


class SyncsNoLargeFile(DurableBank):
    clause, finding = "CRASH-3", "start fails"
    survives = Survives.POWER_LOSS

    def flush(self):
        (self.directory / "new").write_text(self.dump())
        if self.len() < 100:
            sync_path(self.directory / "new")
        (self.directory / "new").replace(self.directory / "bank")
        sync_path(self.directory)


# Deadlines


class ForgetsItsDeadline(Bank):
    clause, finding = "DET-3", "next_deadline"
    due_ms = None

    async def apply_chunk(self, chunk):
        self.due_ms = chunk[-1].elapsed_ms + 5
        return await super().apply_chunk(chunk)

    def next_deadline(self):
        return self.due_ms


# Neighbours


class ResetsByPrefix(DurableBank):
    """A running neighbour writes its file again, so only a stopped one loses its state."""

    clause, finding = "START-2", "after another was reset"

    def start(self):
        self.directory.mkdir(exist_ok=True)  # an earlier stage puts a file in its place
        super().start()

    async def reset(self):
        for path in self.directory.parent.glob(f"{self.directory.name}?*/bank"):
            path.unlink()
        await super().reset()


BANKS = {
    name: bank
    for name, bank in globals().items()
    if isinstance(bank, type) and issubclass(bank, Bank)
}


def bank_subject(name):
    """Return a machine as the kit sees it, here and in other processes."""
    bank = BANKS[name]
    return Subject(bank, bank.survives, bank.workload, partial(bank_subject, name))
