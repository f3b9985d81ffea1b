"""The kit fails a custom machine exactly if a node discards its snapshot."""

import asyncio
import json
from collections import Counter, defaultdict

import pytest
from conformance.trials import after
from support.wallets import node_of, wallet

from dengine_sm import SimpleStateMachine, SnapshotError, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.trial_installs import try_short_histories
from dengine_sm.conformance._checks.upgrades import check_readable_formats
from dengine_sm.conformance._subject.subject import Subject

COMMANDS = [b"1", b"2"]


class Total:
    """A correct machine, to which a mixin adds an attribute that no answer shows."""

    snapshot_format = "total/1"

    def __init__(self):
        self.total = 0
        self.begin()

    def apply(self, command):
        self.total += len(command)
        self.change()

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(json.dumps(self.total))

    def load(self, path):
        self.total = json.loads(path.read_text())
        self.reload()


class Twenty(wallet(1)):
    """The same with twenty methods."""

    def start(self):
        super().start()
        self.begin()

    def accepts(self, entry):
        self.change()
        return entry.data.isdigit()

    def load(self, path):
        self.reload()
        return super().load(path)


class Unsaved:
    def begin(self):
        self.last = None

    def change(self):
        self.last = "a command"

    def reload(self):
        pass


class PrivateKeys:
    def begin(self):
        self._balances = {}

    def change(self):
        self._balances[7] = 500

    def reload(self):
        self._balances = {"7": 500}


class RebuiltCache(PrivateKeys):
    def reload(self):
        self._balances = {7: 500}


class EmptiedCache(PrivateKeys):
    def reload(self):
        self._balances = {}


class NoDefault(Unsaved):
    def begin(self):
        self._words = defaultdict(int)

    def change(self):
        pass

    def reload(self):
        self._words = {}


class Drained(Unsaved):
    def begin(self):
        self.counts = Counter()

    def change(self):
        self.counts["mail"] = 0


def subject_of(machine, **arguments):
    return Subject(machine, Survives.NOTHING, Workload("total", COMMANDS, {}), **arguments)


async def problem_on_a_node(machine, directory):
    async with node_of(machine, directory) as node:
        await node.propose_many(COMMANDS)
        try:
            await node.take_snapshot()
        except SnapshotError:
            return node.status().snapshot_problem
    return ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "bases", [(Total,), (Total, SimpleStateMachine), (Twenty,)], ids=["plain", "simple", "twenty"]
)
@pytest.mark.parametrize(
    ("mixin", "expected"),
    [
        (Unsaved, "self.last has changed, but loads as in the empty state"),
        (PrivateKeys, "in self._balances, a key of the type int has become str"),
        (NoDefault, "in self._words, a defaultdict has become a plain dict"),
        (RebuiltCache, ""),
        (EmptiedCache, ""),
        (Drained, ""),
    ],
)
def test_the_kit_and_a_node_agree(tmp_path, bases, mixin, expected):
    machine = type(bases[-1])("Machine", (mixin, *bases), {})

    problem = asyncio.run(problem_on_a_node(machine, tmp_path / "node"))
    findings, _ = after(try_short_histories, subject_of(machine), tmp_path / "kit")

    assert (bool(problem), len(findings)) == (bool(expected), bool(expected))
    assert expected in problem
    assert all(expected in finding.observed for finding in findings)


def test_a_load_without_an_effect_fails_although_no_answer_shows_it(tmp_path):
    class Hidden(Unsaved, Total):
        _count = 0

        def apply(self, command):
            self._count += 1

        def save(self, path):
            path.write_text(str(self._count))

        def load(self, path):
            pass

    (finding,), _ = after(try_short_histories, subject_of(Hidden), tmp_path)

    assert "load has no effect" in finding.observed


@pytest.mark.slow
def test_the_snapshot_after_an_upgrade_gets_the_test_too(tmp_path):
    class Earlier(Drained, Total):
        pass

    class Later(Earlier):
        snapshot_format = "total/2"
        readable_formats = ("total/1",)
        bonus = 0

        def save(self, path):
            path.write_text(json.dumps([self.total]))

        def load(self, path):
            saved = json.loads(path.read_text())
            self.total, self.bonus = (saved, 5) if isinstance(saved, int) else (saved[0], 0)

    subject = subject_of(Later, earlier_versions=[Earlier])

    (finding,), _ = after(check_readable_formats, subject, tmp_path)

    assert "self.bonus has changed" in finding.observed
