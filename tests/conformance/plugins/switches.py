"""Second versions that declare `same_commands_as`: correct ones, and twins with one mistake each.

`with_twenty_methods` gives each of them the whole contract, with its state on disk.
"""

from __future__ import annotations

import json
import logging
import re
import time
import uuid
from functools import cache, partial

from conformance.plugins.custom import DurableBank

from dengine_sm import ApplyResult, LogId, Outcome, Rejected, SimpleStateMachine
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.snapshots import checksum_of

OLD = "club/1"
NAMES = "ann", "bob", "cy", "dee", "eve"
EXAMPLES = [f"join {name}" for name in NAMES]
EXAMPLES += ["pay ann 20", "pay bob 5000", "card ann", "leave bob", "pay zed 1"]
WORKLOAD = Workload("club", [example.encode() for example in EXAMPLES], queries=[b"all"])


class First(SimpleStateMachine):
    """The members of a club in the order of joining, with what each has paid."""

    snapshot_format = OLD
    finding = ""

    def __init__(self):
        self.paid = {}

    def apply(self, command):
        return self.execute(command.decode("latin-1").split(" "))

    def execute(self, words):
        match words:
            case ["join", name] if name not in self.paid:
                self.paid[name] = 0
                return b"%d" % len(self.paid)
            case ["leave", name] if name in self.paid:
                del self.paid[name]
            case ["pay", name, euros] if name in self.paid and re.fullmatch("[0-9]{1,9}", euros):
                self.pay(name, int(euros))
            case _:
                raise Rejected("unknown")
        return None

    def pay(self, name, euros):
        self.paid[name] += euros

    def query(self, query):
        return json.dumps(self.paid).encode()

    def save(self, path):
        path.write_text(json.dumps(self.paid))

    def load(self, path):
        self.paid = json.loads(path.read_text())


class Second(First):
    """It limits payments, adds the command `card`, and saves another file."""

    snapshot_format = "club/2"
    readable_formats = same_commands_as = (OLD,)

    def __init__(self):
        self.paid = {}
        self.cards = {}

    @property
    def is_switched(self):
        return self.entry.format != OLD

    def execute(self, words):
        if words[0] != "card":
            return super().execute(words)
        if not self.is_switched:
            raise Rejected("not before the switch")
        return self.card(words[-1])

    def card(self, name):
        return self.cards.setdefault(name, f"card of {name}").encode()

    def pay(self, name, euros):
        if euros > 999 and self.is_switched:
            raise Rejected("too much")
        super().pay(name, euros)

    def save(self, path):
        path.write_text(json.dumps([self.paid, self.cards]))

    def load(self, path):
        saved = json.loads(path.read_text())
        if self.loaded_format == OLD:
            self.paid = saved
            self.convert()
        else:
            self.paid, self.cards = saved

    def convert(self):
        pass


class InCents(Second):
    """Its state has another unit, and its query shows that."""

    def pay(self, name, euros):
        super().pay(name, euros)
        self.paid[name] += 99 * euros

    def convert(self):
        self.paid = {name: 100 * euros for name, euros in self.paid.items()}


class DerivesCards(Second):
    def convert(self):
        self.cards = {name: f"card of {name}" for name in sorted(set(self.paid))}


class TimesEachLoad(Second):
    def load(self, path):
        began_s = time.monotonic()
        super().load(path)
        logging.getLogger(__name__).debug("loaded in %f s", time.monotonic() - began_s)


class ListsItOnce(Second):
    readable_formats = ()


class AcceptsTheNewCommand(Second):
    finding = "the new code accepts a command that 'club/1' rejects.*; reject a new command"

    def execute(self, words):
        return self.card(words[-1]) if words[0] == "card" else super().execute(words)


class LimitsAtOnce(Second):
    finding = "the new code rejects a command that 'club/1' accepts.*; keep each old rule while"

    def pay(self, name, euros):
        if euros > 999:
            raise Rejected("too much")
        super().pay(name, euros)


class AnswersPayments(Second):
    finding = "the new code gives another answer than 'club/1'.*; keep each old rule and answer"

    def execute(self, words):
        answer = super().execute(words)
        return b"thanks" if words[0] == "pay" else answer


class PaysDouble(Second):
    finding = "a command changes the state otherwise than in 'club/1'; keep each old rule"

    def pay(self, name, euros):
        super().pay(name, euros)
        self.paid[name] += euros


class RecordsEarly(Second):
    """Only the new command shows what the replay knows and the old snapshot does not."""

    finding = "a load and a replay of 'club/1' give different states; .* record nothing new"

    def execute(self, words):
        answer = super().execute(words)
        if words[0] == "join" and self.records_joins():
            self.cards[words[1]] = f"since {self.entry.time_ms}"
        return answer

    def records_joins(self):
        return True


class RecordsAfterTheSwitch(RecordsEarly):
    finding = ""

    def records_joins(self):
        return self.is_switched


class SavesWhatNoAnswerShows(Second):
    finding = "a load and a replay of 'club/1' give different states"
    has_reproducible_snapshots = True

    def convert(self):
        self.cards[" "] = "converted"


class DropsWhoHasNotPaid(Second):
    finding = "load changes the state of 'club/1'; let load change only the representation"

    def convert(self):
        self.paid = {name: euros for name, euros in self.paid.items() if euros}


class DrawsCards(Second):
    finding = r"load uses os.urandom\(\) to convert 'club/1'.*; derive new values"

    def convert(self):
        self.cards = {name: str(uuid.uuid4()) for name in self.paid}


class ReadsTheClock(Second):
    """Two loads agree, and so does a replay, because no answer shows the year."""

    finding = r"load uses time.gmtime\(\) to convert 'club/1'"

    def convert(self):
        self.cards[" "] = str(time.gmtime().tm_year)


class FollowsASet(Second):
    finding = "two loads of one snapshot of 'club/1' give different states.* sort a set"

    def convert(self):
        self.cards = {name: f"card of {name}" for name in self.paid}
        if len(self.paid) >= len(NAMES):  # fewer names often have one order under all seeds
            self.cards = dict(zip(self.paid, set(self.cards.values()), strict=True))


SECOND_VERSIONS = {
    name: cls
    for name, cls in [*globals().items()]
    if isinstance(cls, type) and issubclass(cls, Second)
}


@cache
def with_twenty_methods(rules):
    """Return a durable machine with the whole contract, which runs the methods of `rules`."""

    class Whole(DurableBank):
        snapshot_format = rules.snapshot_format
        readable_formats = rules.readable_formats
        same_commands_as = rules.same_commands_as
        has_reproducible_snapshots = rules.has_reproducible_snapshots

        def start(self):
            self.state = LogId.ZERO, rules()
            if (self.directory / "meta").exists():
                self.read(self.directory)

        def flush(self):
            self.write(self.directory)

        def write(self, directory):
            last, club = self.now()
            club.save(directory / "club")
            meta = [last.term, last.index, self.snapshot_format]
            (directory / "meta").write_text(json.dumps(meta))

        def read(self, directory):
            club = rules()
            term, index, club.loaded_format = json.loads((directory / "meta").read_text())
            club.load(directory / "club")
            self.state = LogId(term, index), club

        def len(self):
            return len(self.now()[1].paid)

        def get(self, key):
            return None

        def handle_query(self, query):
            return self.now()[1].query(query)

        async def generate_snapshot_data(self, new_snapshot_dir, last_included):
            self.write(new_snapshot_dir)
            return checksum_of(new_snapshot_dir)

        async def apply_snapshot_from_file(self, metadata, snapshot_path):
            self.read(snapshot_path)

        async def apply_chunk(self, chunk):
            results = [self.result_of(entry) for entry in chunk]
            self.state = chunk[-1].log_id, self.now()[1]
            return results

        def result_of(self, entry):
            club = self.now()[1]
            club.entry = entry
            try:
                answer = club.apply(entry.data) if entry.data else None
            except Rejected:
                return ApplyResult(entry.index, Outcome.REJECTED)
            return ApplyResult(entry.index, Outcome.APPLIED, answer)

    return Whole


class ConvertsOnlySnapshots(with_twenty_methods(InCents)):
    def start(self):
        if (meta := self.directory / "meta").exists():
            saved = json.loads((self.directory / "club").read_text())
            if isinstance(saved, dict):
                (self.directory / "club").write_text(json.dumps([saved, {}]))
                meta.write_text(meta.read_text().replace(OLD, self.snapshot_format))
        super().start()


def subject_of(name, methods=4, is_listed=True):
    """Return a second version; unless `is_listed`, it needs a stop of all old hosts."""
    cls = globals()[name]
    earlier = First
    if not is_listed:
        cls = type(name, (cls,), {"same_commands_as": ()})
    if methods == 20:
        earlier = with_twenty_methods(First)
        cls = with_twenty_methods(cls) if issubclass(cls, First) else cls

    load = partial(subject_of, name, methods, is_listed)
    return Subject(cls, cls.survives, WORKLOAD, load, [earlier])
