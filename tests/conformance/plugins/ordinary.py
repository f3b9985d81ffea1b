"""A correct class with four methods, and the ordinary mistakes that its author could make."""

from __future__ import annotations

import json
import logging
import random
import re
import sqlite3
import time
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from zoneinfo import ZoneInfo

import pydantic

from dengine_sm import Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.kv import MemoryEngine


class Shelf(SimpleStateMachine):
    commands = (b"put tea 5", b"take tea 2", b"take jam 1", b"nonsense")
    queries = (b"all", b"count tea")

    def __init__(self):
        self.counts, self.orders = {}, 0

    def parse(self, command):
        text = command.decode(errors="replace")
        if not (found := re.fullmatch(r"(put|take) (\w{1,20}) ([0-9]{1,6})", text)):
            raise Rejected("expected put or take")
        return found[1], found[2], int(found[3])

    def apply(self, command):
        verb, name, count = self.parse(command)
        answer = getattr(self, verb)(name, count)
        self.orders += 1
        return f"order {self.orders}: {answer}".encode()

    def put(self, name, count):
        self.counts[name] = self.counts.get(name, 0) + count

    def take(self, name, count):
        if self.counts.get(name, -1) < count:
            raise Rejected("too few")
        self.counts[name] -= count

    def query(self, query):
        if query.startswith(b"count "):
            return b"%d" % self.counts.get(query[6:].decode(errors="replace"), 0)
        if query != b"all":
            raise Rejected("expected all or count NAME")
        return json.dumps(self.counts, sort_keys=True).encode()

    def save(self, path):
        path.write_text(json.dumps([self.counts, self.orders]))

    def load(self, path):
        self.counts, self.orders = json.loads(path.read_text())


class TakesWhatIsAbsent(Shelf):
    expected = (
        "APPLY-5",
        r"KeyError.*source .*: self.counts\[name\] -= count.*apply\(b'take \w+ \d'\)",
    )

    def take(self, name, count):
        self.counts[name] -= count


class TrustsItsCallers(Shelf):
    commands = Shelf.commands[:2]
    expected = "APPLY-5", r"ValueError.*source .*: (verb, name, count =|return verb)"

    def parse(self, command):
        verb, name, count = command.decode().split()
        return verb, name, int(count)


class AnswersWithText(Shelf):
    expected = "APPLY-5", "apply: returned str.*source .*: def apply"

    def apply(self, command):
        return super().apply(command).decode()


class RejectsAfterTheChange(Shelf):
    expected = "APPLY-5", "a rejected command changes the state.*which is rejected: 'too few'"

    def take(self, name, count):
        self.put(name, -count)
        if self.counts[name] < 0:
            raise Rejected("too few")


class KnowsNoLeapDay(Shelf):
    expected = "APPLY-5", "ValueError: day.*at 2028-02-29 12:00:00.000 UTC"

    def put(self, name, count):
        today = datetime.fromtimestamp(self.entry.time_ms // 1000, UTC)
        return today.replace(year=today.year + 1)


class AlsoTimesItself(KnowsNoLeapDay):
    def apply(self, command):
        self._began_s = time.time()
        return super().apply(command)


class ForgetsAnAttribute(Shelf):
    expected = "SNAP-2", "self.orders differs after save and load.*source .*: def load"

    def load(self, path):
        self.counts, _ = json.loads(path.read_text())


class LosesACapacity(Shelf):
    expected = "SNAP-2", "the state of a replica that installed"

    def __init__(self):
        self.counts, self.orders, self._most = {}, 0, 3

    def put(self, name, count):
        self.counts = dict([*{**self.counts, name: count}.items()][-self._most :])

    def take(self, name, count):
        pass

    def load(self, path):
        super().load(path)
        self._most = 0


class SavesAscii(Shelf):
    expected = "SNAP-2", r"observed  UnicodeEncodeError.*source .*: path.write_text.*b'put \w*\\x"

    def save(self, path):
        path.write_text(json.dumps([self.counts, self.orders], ensure_ascii=False), "ascii")


class SavesByValue(Shelf):
    expected = "SNAP-2", "self.counts differs after save and load"

    def save(self, path):
        names = {count: name for name, count in self.counts.items()}
        path.write_text(json.dumps([{name: count for count, name in names.items()}, self.orders]))


class SavesTenItems(Shelf):
    expected = "SNAP-2", r"equal characters\) \.\.\..*(apply\(b'put.*){11}"

    def save(self, path):
        path.write_text(json.dumps([dict(sorted(self.counts.items())[:10]), self.orders]))


class Lockers(SimpleStateMachine):
    """Counts the visits of lockers. Its commands call `key`, but `load` counts names as typed."""

    commands = (b"rent B-12", b"visit B-12", b"visit C-13")
    queries = (b"all",)

    def __init__(self):
        self.counts, self.visits = {}, []

    def parse(self, command):
        if not (found := re.fullmatch(rb"(rent|visit) ([A-Za-z]-[0-9]{2})", command)):
            raise Rejected("expected rent or visit")
        return found[1].decode(), found[2].decode()

    def apply(self, command):
        verb, name = self.parse(command)
        if verb == "rent":
            return b"%d" % self.counts.setdefault(self.key(name), 0)

        if self.key(name) not in self.counts:
            raise Rejected("not rented")
        self.visits.append(name)
        self.counts[self.key(name)] += 1
        return b"%d" % self.counts[self.key(name)]

    def query(self, query):
        return json.dumps(self.counts).encode()

    def save(self, path):
        path.write_text(json.dumps([[*self.counts], self.visits]))

    def load(self, path):
        names, self.visits = json.loads(path.read_text())
        self.counts = {name: self.visits.count(name) for name in names}


class LoadsOnlyOneCase(Lockers):
    expected = "SNAP-2", r"apply\(b'rent B-12'\).*apply\(b'visit b-12'\)"

    def key(self, name):
        return name.upper()


class RaisesForAnotherCase(Lockers):
    def key(self, name):
        if re.fullmatch("b-12", name):
            raise KeyError(name)
        return name


class LoadsNoLeadingZero(Lockers):
    commands = (b'{"op": "rent", "locker": "B-712"}', b'{"op": "visit", "locker": "B-712"}')
    expected = "SNAP-2", '"visit","locker":"B-0712"'

    def parse(self, command):
        pattern = rb'{"op": ?"(rent|visit)", ?"locker": ?"(B-0*[1-9][0-9]{2})"}'
        if not (found := re.fullmatch(pattern, command)):
            raise Rejected("expected rent or visit")
        return found[1].decode(), found[2].decode()

    def key(self, name):
        return f"B-{name[2:].lstrip('0')}"


class ReadsTheClock(Shelf):
    expected = "DET-2", r"time.time\(\) while applying.*source .*: return time.time"

    def put(self, name, count):
        return time.time()


class RollsDiceForLargeOrders(Shelf):
    expected = "DET-2", r"random.\w+\(\) while applying"

    def put(self, name, count):
        super().put(name, count + (random.randrange(10**6) if count > 6 else 0))


class ListsASet(Shelf):
    expected = "DET-1", "another hash seed"

    def query(self, query):
        return " ".join(set(self.counts)).encode()


class UsesLocalTime(Shelf):
    expected = "DET-1", "another time zone"

    def put(self, name, count):
        return datetime.fromtimestamp(self.entry.time_ms // 1000)


class CachesAnswers(Shelf):
    expected = "READ-5", "an earlier read changes.*source .*: def query"

    def query(self, query):
        return vars(self).setdefault("_cache", {}).setdefault(query, super().query(query))


class QueryAddsAKey(Shelf):
    expected = "READ-5", "source .*: def query"

    def query(self, query):
        if query.startswith(b"count "):
            self.counts.setdefault(query[6:].decode(), 0)
        return super().query(query)


class SharesADefault(Shelf):
    expected = "START-2", "shares the state.*source .*: def __init__"

    def __init__(self, counts={}):  # noqa: B006 - the mistake
        self.counts, self.orders = counts, 0


class SavesOnePage(Shelf):
    """Only a check with a large state finds this, and the first of those is SNAP-1's."""

    def save(self, path):
        path.write_text(json.dumps([dict(sorted(self.counts.items())[:700]), self.orders]))


class Careless(Shelf):
    """Keeps every clause, but has two likely mistakes."""

    def take(self, name, count):
        self.orders += 1
        super().take(name, count)

    def query(self, query):
        return b"%d" % (sum(self.counts.values()) // len(self.counts))


class DeletesEmptyValues(MemoryEngine):
    skips_preflight = False

    def write(self, rows):
        super().write({key: value or None for key, value in rows.items()})


class Sale(pydantic.BaseModel, extra="forbid"):
    who: str = pydantic.Field(max_length=40)
    price: str = pydantic.Field(max_length=12)


class Till(SimpleStateMachine):
    """Is correct, and uses the libraries that a first machine may."""

    commands = (b'{"who": "ann", "price": "$4.50"}', b'{"who": "ann", "price": "free"}')
    queries = (b"all",)

    def __init__(self):
        self.db = sqlite3.connect(":memory:")
        self.db.execute("create table sales (who text primary key, day text, gross text)")

    def apply(self, command):
        try:
            sale = Sale.model_validate_json(command)
        except pydantic.ValidationError as exc:
            raise Rejected("expected who and price") from exc
        if not (price := re.fullmatch("[$£€]([0-9]+[.][0-9]+)", sale.price)):
            raise Rejected("expected a price")
        day = datetime.fromtimestamp(self.entry.time_ms // 1000, ZoneInfo("Europe/Berlin")).date()
        gross = (Decimal(price[1]) * Decimal("1.19")).quantize(Decimal("0.01"))
        logging.getLogger("till").warning("sold for %s", gross)
        self.db.execute("replace into sales values (?, ?, ?)", (sale.who, str(day), str(gross)))

    def query(self, query):
        return json.dumps(self.db.execute("select * from sales order by who").fetchall()).encode()

    def save(self, path):
        with closing(sqlite3.connect(path)) as copy:
            self.db.backup(copy)

    def load(self, path):
        with closing(sqlite3.connect(path)) as copy:
            copy.backup(self.db)


def names_with(attribute):
    return [
        name for name, one in globals().items() if isinstance(one, type) and attribute in vars(one)
    ]


def subject_of(name):
    cls = globals()[name]
    workload = Workload(name, cls.commands, queries=cls.queries)
    return Subject(cls, Survives.NOTHING, workload, partial(subject_of, name))
