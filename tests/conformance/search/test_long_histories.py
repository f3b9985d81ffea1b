"""A custom machine gets long chains of items, and its examples in order before an upgrade."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from dengine_sm import Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.upgrades import check_readable_formats
from dengine_sm.conformance._search.chains import LENGTH, links_in
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._search.histories import Histories
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


class Stored(SimpleStateMachine):
    snapshot_format = "items/1"

    def __init__(self):
        self.items = {}

    def query(self, query):
        return json.dumps(self.items, sort_keys=True).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.items = json.loads(path.read_bytes())


class Tree(Stored):
    """Has three ways to give an item a parent, and finds an item's depth by recursion."""

    def apply(self, command):
        items = self.items
        match command.decode("latin-1").split(" "):
            case ["add", name] if name not in items:
                items[name] = None
            case ["below", name, parent] if name not in items and parent in items:
                items[name] = parent
            case ["move", name, parent] if name != parent and {name, parent} <= items.keys():
                items[name] = parent
            case ["post"]:
                items[name := f"p{7 * len(items)}"] = None
            case ["reply", parent] if parent in items:
                items[name := f"p{7 * len(items)}"] = parent
            case ["depth", name] if name in items:
                return b"%d" % self.depth(name)
            case _:
                raise Rejected("not possible")
        return name.encode("latin-1")

    def depth(self, name):
        return 0 if name is None else 1 + self.depth(self.items[name])


class ShallowTree(Tree):
    def depth(self, name):
        return int(self.items[name] is not None)


CHAINS = {
    "one command": [b"add tea", b"below chai tea", b"depth chai"],
    "two commands": [b"add tea", b"add chai", b"move chai tea", b"depth chai"],
    "ids in answers": [b"post", b"reply p0", b"depth p7"],
}


def subject_of(cls, commands, **more):
    workload = Workload(cls.__name__, commands, queries=[b"all"])
    return Subject(cls, Survives.NOTHING, workload, **more)


def chain_findings(trial):
    first = FirstPass(trial)
    histories = first._failing_chains(Histories(trial, first.tally))
    return filter(None, map(first._test, histories))


@pytest.mark.slow
@pytest.mark.parametrize("kind", CHAINS)
def test_a_recursion_along_a_chain_is_found(kind, tmp_path):
    with closing(Trial(subject_of(Tree, CHAINS[kind]), "quick", tmp_path)) as trial:
        trial.shrinking_steps = 0
        finding = next(chain_findings(trial))

    assert (finding.clause, finding.error) == ("APPLY-5", "RecursionError")


@pytest.mark.slow
def test_a_chain_without_a_recursion_passes_and_is_measured(tmp_path):
    subject = subject_of(ShallowTree, CHAINS["one command"])

    with closing(Trial(subject, "quick", tmp_path)) as trial:
        assert [*chain_findings(trial)] == []

    assert trial.reach["chain"] == LENGTH + 1


def test_examples_that_name_no_other_item_make_no_chain(tmp_path):
    examples = [b"add tea", b"depth tea"]

    with closing(Trial(subject_of(Tree, examples), "quick", tmp_path)) as trial:
        assert [*links_in(trial, examples)] == []


STAGES = [b"file", b"inspect", b"assess", b"review", b"approve", b"sign", b"pay"]


class Claims(Stored):
    def apply(self, command):
        verb, _, name = command.partition(b" ")
        stage = self.items.get(name.hex(), 0)
        if [verb] != STAGES[stage : stage + 1]:
            raise Rejected("not the next stage")
        self.items[name.hex()] = stage + 1
        return b"%d" % stage


class NewClaims(Claims):
    snapshot_format = "items/2"
    readable_formats = ("items/1",)

    def save(self, path):
        path.write_text(json.dumps([self.items]))

    def load(self, path):
        stored = json.loads(path.read_bytes())
        self.items = stored[0] if isinstance(stored, list) else self.converted(stored)

    def converted(self, items):
        return items


class ForgetsPayments(NewClaims):
    def converted(self, items):
        return {name: min(stage, len(STAGES) - 1) for name, stage in items.items()}


@pytest.mark.slow
@pytest.mark.parametrize(("cls", "count"), [(NewClaims, 0), (ForgetsPayments, 1)])
def test_an_upgrade_meets_the_last_stage_of_a_workflow(cls, count, tmp_path):
    examples = [verb + b" c1" for verb in STAGES]
    subject = subject_of(cls, examples, earlier_versions=[Claims])

    with closing(Trial(subject, "quick", tmp_path)) as trial:
        trial._is_slow = True  # few random histories suffice
        check_readable_formats(trial)

    assert ["after an upgrade" in what for what in trial.findings] == [True] * count


class Pairs(Stored):
    def apply(self, command):
        match command.decode("latin-1").split(" "):
            case ["set", group, name] if group.isalpha() and name.replace(".", "").isalpha():
                self.items[group] = name
                return b"%d" % len(self.items)
        raise Rejected("expected a group and a name")


class JoinedPairs(Pairs):
    def save(self, path):
        path.write_text(json.dumps([".".join(pair) for pair in self.items.items()]))

    def load(self, path):
        self.items = dict(one.split(".", 1) for one in json.loads(path.read_bytes()))


class SplitsAtTheLastDot(JoinedPairs):
    def load(self, path):
        self.items = dict(one.rsplit(".", 1) for one in json.loads(path.read_bytes()))


@pytest.mark.slow
@pytest.mark.parametrize(("cls", "clauses"), [(JoinedPairs, []), (SplitsAtTheLastDot, ["SNAP-2"])])
def test_a_name_with_a_separator_of_the_code_meets_a_reload(cls, clauses, tmp_path):
    with closing(Trial(subject_of(cls, [b"set db host"]), "quick", tmp_path)) as trial:
        first = FirstPass(trial)
        histories = Histories(trial, first.tally).with_other_spellings()
        findings = [*filter(None, map(first._test_spelling, histories))]

    assert [one.clause for one in findings] == clauses
