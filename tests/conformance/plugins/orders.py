"""Machines whose reload changes an order or adds up floats again, and their correct twins.

A broken machine has the attribute `lost`, which names what its reload changes.
"""

from __future__ import annotations

import heapq
import json
import math
import re
from collections import OrderedDict
from decimal import Decimal

import msgspec

from dengine_sm import Rejected, SimpleStateMachine
from dengine_sm.conformance import Workload


class Tickets(SimpleStateMachine):
    """Draws numbers. A request that is repeated within 7 minutes gets the same number."""

    workload = Workload("tickets", [b"draw r1", b"nonsense"], queries=[b"last"])

    def __init__(self):
        self.last = 0
        self.seen = OrderedDict()

    def apply(self, command):
        request = self.parse(command)
        self.forget(self.entry.elapsed_ms - 420_000)
        if request not in self.seen:
            self.last += 1
            self.remember(request)
        return b"%d" % self.seen[request][1]

    def parse(self, command):
        if not re.fullmatch(rb"draw \w{1,20}", command):
            raise Rejected("unknown")
        return command[5:].decode()

    def remember(self, request):
        self.seen[request] = [self.entry.elapsed_ms, self.last]

    def forget(self, until_ms):
        while self.seen and next(iter(self.seen.values()))[0] <= until_ms:
            self.seen.popitem(last=False)

    def query(self, query):
        return b"%d" % self.last

    def save(self, path):
        path.write_text(json.dumps([self.last, self.seen]))

    def load(self, path):
        self.last, seen = json.loads(path.read_text())
        self.seen = OrderedDict(seen)


class ExpiresInSortedOrder(Tickets):
    lost = "seen"

    def save(self, path):
        path.write_text(json.dumps([self.last, self.seen], sort_keys=True))


class ExpiresInSortedOrderOfMessagePack(ExpiresInSortedOrder):
    example = msgspec.msgpack.encode({"operation": "draw a ticket", "request": "r1"})
    workload = Workload("tickets", [example], queries=[b"last"])

    def parse(self, command):
        try:
            return msgspec.msgpack.decode(command, type=dict[str, str])["request"]
        except (ValueError, KeyError) as error:
            raise Rejected("unknown") from error


class EvictsInReverse(Tickets):
    lost = "seen"

    def forget(self, until_ms):
        while len(self.seen) > 40:
            self.seen.popitem(last=False)

    def load(self, path):
        super().load(path)
        self.seen = OrderedDict(reversed(self.seen.items()))


class RenewsInSortedOrder(ExpiresInSortedOrder):
    """Only a query for one request shows the mistake, and repeating that request undoes it."""

    workload = Workload("tickets", [b"draw r1"], queries=[b"r1"])

    def apply(self, command):
        self.seen.pop(self.parse(command), None)
        return super().apply(command)

    def query(self, query):
        return b"%d" % (query.decode() in self.seen)


class ExpiresByAHeap(ExpiresInSortedOrder):
    """A correct machine, which expires its items by a heap of their times.

    After `load`, its dict has another order and its heap another layout. No answer depends on that.
    """

    lost = None

    def __init__(self):
        super().__init__()
        self._times = []

    def remember(self, request):
        super().remember(request)
        heapq.heappush(self._times, (self.entry.elapsed_ms, request))

    def forget(self, until_ms):
        while self._times and self._times[0][0] <= until_ms:
            del self.seen[heapq.heappop(self._times)[1]]

    def load(self, path):
        super().load(path)
        self._times = [(time_ms, request) for request, (time_ms, _) in self.seen.items()]
        heapq.heapify(self._times)


class Till(SimpleStateMachine):
    """Keeps balances and their running total. Any order gives the same sum for its examples."""

    workload = Workload("till", [b"pay ann 10", b"pay bob 20", b"close bob"], queries=[b"total"])
    number = float

    def __init__(self):
        self.balances = {}
        self.total = self.number(0)

    def apply(self, command):
        match command.decode("latin-1").split(" "):
            case ["pay", name, amount] if re.fullmatch(r"[0-9]{1,6}(\.[0-9]{1,3})?", amount):
                self.balances[name] = self.balances.get(name, 0) + self.number(amount)
                self.total += self.number(amount)
            case ["close", name] if name in self.balances:
                self.total -= self.balances.pop(name)
            case _:
                raise Rejected("unknown")
        return b"%d" % len(self.balances)

    def query(self, query):
        return repr(self.total).encode()

    def save(self, path):
        path.write_text(json.dumps([self.total, self.balances], sort_keys=True, default=str))

    def load(self, path):
        self.total, balances = json.loads(path.read_text())
        self.balances = {name: self.number(amount) for name, amount in balances.items()}


class AddsUpAgain(Till):
    lost = "total"

    def load(self, path):
        super().load(path)
        self.total = sum(self.balances.values(), self.number(0))


class AddsUpAgainAndRounds(AddsUpAgain):
    def query(self, query):
        return f"{abs(self.total):.2f}".encode()


class AddsUpJsonAgain(AddsUpAgain):
    workload = Workload("till", [b'{"name": "ann", "amount": 10}'], queries=[b"total"])

    def apply(self, command):
        try:
            payment = msgspec.json.decode(command, type=dict[str, str | float])
            return super().apply("pay {name} {amount:.2f}".format(**payment).encode())
        except (ValueError, KeyError) as error:
            raise Rejected("unknown") from error


class AddsUpDecimalsAgain(AddsUpAgainAndRounds):
    lost = None
    number = Decimal


class AddsUpAtEachQuery(AddsUpAgain):
    lost = None

    def query(self, query):
        return repr(math.fsum(self.balances.values())).encode()


_ALL = [value for value in globals().values() if getattr(value, "__module__", "") == __name__]
BROKEN = {cls.__name__: cls for cls in _ALL if getattr(cls, "lost", None)}
CORRECT = {cls.__name__: cls for cls in _ALL if cls.__name__ not in BROKEN}
