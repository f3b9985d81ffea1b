"""A correct machine whose commands need earlier answers, and mistakes that hide behind them."""

from __future__ import annotations

import enum
import hashlib
import json
import re
import time
from functools import partial

import cbor2

from dengine_sm import Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject


class Parcels(SimpleStateMachine):
    """A parcel is booked, paid and collected. Each step returns the token for the next one."""

    commands = (b"book ann", b"pay 0a1b2c3d4e5f", b"collect 5f4e3d2c1b0a")
    queries = (b"count", b"track 5f4e3d2c1b0a")

    def __init__(self):
        self.booked, self.paid, self.collected = {}, {}, 0

    def parse(self, command):
        if not (found := re.fullmatch(rb"(book|pay|collect) (\w+)", command[:99])):
            raise Rejected("expected a verb and a name")
        return found[1].decode(), found[2].decode()

    def answer(self, token):
        return f"ok, your token is {token}.".encode()

    def token(self):
        return hashlib.sha256(b"%d" % self.entry.index).hexdigest()[:12]

    def apply(self, command):
        verb, name = self.parse(command)
        if verb == "book":
            self.booked[self.token()] = self.book(name)
        elif verb == "pay" and name in self.booked:
            self.paid[self.token()] = self.booked.pop(name)
        elif verb == "collect" and name in self.paid:
            self.collect(name)
        else:
            self.refuse(name)
        return self.answer(self.token())

    def book(self, name):
        return [name, self.entry.time_ms]

    def collect(self, token):
        del self.paid[token]

    def refuse(self, token):
        raise Rejected("no parcel is at that step")

    def query(self, query):
        if (token := query.removeprefix(b"track ").decode(errors="replace")) in self.paid:
            return self.track(token)
        if query != b"count":
            raise Rejected("no such parcel")
        return b"%d %d" % (len(self.booked), len(self.paid))

    def track(self, token):
        return self.paid[token][0].encode()

    def save(self, path):
        path.write_text(json.dumps([self.booked, self.paid]))

    def load(self, path):
        self.booked, self.paid = json.loads(path.read_text())


class FailsAtTheThirdStep(Parcels):
    expected = "APPLY-5", r"AttributeError.*UTC, elapsed_ms 1:(\s+apply\(b'\w+ \w+'\)){3}\n\n"

    def collect(self, token):
        del self.payed[token]


class InBareTokens(FailsAtTheThirdStep):
    expected = "APPLY-5", "AttributeError"

    def answer(self, token):
        return token.encode()


class InJsonWithNumbers(FailsAtTheThirdStep):
    commands = (b'{"op":"book","id":0}', b'{"op":"pay","id":1}', b'{"op":"collect","id":2}')
    expected = "APPLY-5", "AttributeError"
    decode, encode = staticmethod(json.loads), staticmethod(lambda one: json.dumps(one).encode())

    def token(self):
        return str(int(super().token(), 16))

    def parse(self, command):
        try:
            fields = self.decode(command[:99])
            return fields["op"], f"{fields['id']:d}"
        except Exception as exc:
            raise Rejected("expected op and id") from exc

    def answer(self, token):
        return self.encode({"ok": True, "parcel": {"weight": 3, "number": int(token)}})


class InCbor(InJsonWithNumbers):
    commands = tuple(cbor2.dumps(json.loads(one)) for one in InJsonWithNumbers.commands)
    expected = "APPLY-5", "AttributeError"
    decode, encode = staticmethod(cbor2.loads), staticmethod(cbor2.dumps)


class InRawBytes(FailsAtTheThirdStep):
    commands = tuple(bytes([verb, 250, 251, 252, 253, 254, 255]) for verb in range(3))
    expected = "APPLY-5", "AttributeError"

    def parse(self, command):
        return {0: "book", 1: "pay", 2: "collect"}.get(command[0]), command[1:].hex()

    def answer(self, token):
        return bytes.fromhex(token)


class FailsAtALimit(Parcels):
    MOST = 137
    expected = "APPLY-5", "TypeError"

    def collect(self, token):
        super().collect(token)
        self._collected = vars(self).get("_collected", 0) + 1
        if self._collected == self.MOST:
            raise Rejected("at most " + self.MOST)


class FailsForAWord(Parcels):
    expected = "APPLY-5", "NameError"

    def book(self, name):
        if name == "customs":
            return declared(name)  # noqa: F821 - the mistake
        return super().book(name)


class FailsForALength(Parcels):
    expected = "APPLY-5", "IndexError"

    def book(self, name):
        if len(name) == 57:
            name = name[57]
        return super().book(name)


class ForgetsACount(Parcels):
    expected = "SNAP-2", "is broken: self.collected differs after"

    def collect(self, token):
        if self.collected == 3:
            raise Rejected("the shop is closed")
        super().collect(token)
        self.collected += 1


class DropsAParcelThatItRefuses(Parcels):
    expected = "APPLY-5", "a rejected command changes the state"

    def collect(self, token):
        if self.entry.time_ms - self.paid.pop(token)[1] > 14 * 86_400_000:
            raise Rejected("too late")


class TracksWithAChange(Parcels):
    expected = "READ-5", r"query\(b'track \w+'\)"

    def track(self, token):
        return self.paid.pop(token)[0].encode()


class ReadsTheClockAtTheEnd(Parcels):
    expected = "DET-2", r"time.time\(\) while applying"

    def collect(self, token):
        self._at = time.time()
        super().collect(token)


class ListsASetForAToken(Parcels):
    expected = "DET-1", r"another hash seed.*query\(b'track \w+'\)"

    def track(self, token):
        return " ".join({f"{token}-{number}" for number in range(20)}).encode()


class NeverAnswers(Parcels):
    def answer(self, token):
        return None


MISTAKES = [
    name for name, one in [*globals().items()] if "expected" in getattr(one, "__dict__", ())
]


class Right(enum.Flag):
    READ = 1


class AnswersInByteArrays(Parcels):
    no_rights = Right(0)

    def answer(self, token):
        return bytearray(super().answer(token))


def subject_of(name):
    cls = globals()[name]
    workload = Workload(name, cls.commands, queries=cls.queries)
    return Subject(cls, Survives.NOTHING, workload, partial(subject_of, name))
