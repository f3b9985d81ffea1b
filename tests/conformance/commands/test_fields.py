"""Every check sees the same fields of a command."""

import json
import re

import cbor2
import pytest
from conformance.trials import after

from dengine_sm import Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.hostile_commands import attack_each_field
from dengine_sm.conformance._commands.messages import fields_of, has_more_fields
from dengine_sm.conformance._subject.subject import Subject


def wide(amount, count=30):
    fields = {"note" + "s" * at: "tea" for at in range(count)}
    return json.dumps(fields | {"amount": amount}, separators=(",", ":")).encode()


@pytest.mark.parametrize(
    "command",
    [
        lambda amount: b"add %d tea" % amount,
        lambda amount: b'add %d {"note":"tea"}' % amount,
        lambda amount: b'put %s {"amount":%d}' % (b"k" * 300, amount),
        lambda amount: b'{"amount":%d} signed' % amount,
        lambda amount: b"add?amount=%d&note=tea" % amount,
        lambda amount: b"a b c d e f g h i j %d" % amount,
        lambda amount: b"[[[[[[%d]]]]]]" % amount,
        lambda amount: b"\1" + cbor2.dumps({"amounts": {amount: "tea"}}),
        lambda amount: b"\1" + amount.to_bytes(4),
        wide,
    ],
)
def test_an_amount_is_a_field_wherever_it_stands(command):
    assert command(70_000) in [field.holding(70_000) for field in fields_of(command(5))]
    assert not has_more_fields(command(5))


@pytest.mark.parametrize("command", [wide(5, 300), b"[" * 20 + b"]" * 20, bytes(40)], ids=len)
def test_the_parser_knows_when_it_leaves_fields_out(command):
    assert has_more_fields(command)


class Sum(SimpleStateMachine):
    total = 0

    def apply(self, command):
        if not (found := re.search(rb'(?:^add |"amount":)([0-9]{1,4300})[ }]', command)):
            raise Rejected("expected an amount")
        self.total += int(found[1])
        return b"%d" % self.total

    def query(self, query):
        return b"%x" % self.total

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.total = int(path.read_text(), 16)


def attacked(examples, root):
    workload = Workload("sum", examples, queries=[b"total"])
    return after(attack_each_field, Subject(Sum, Survives.NOTHING, workload), root)


@pytest.mark.slow
@pytest.mark.parametrize("example", [b'add 5 {"note":"tea"}', wide(5, 16)], ids=len)
def test_two_huge_amounts_are_tried(example, tmp_path):
    (finding,), left_out = attacked([example], tmp_path)

    assert ("Exceeds the limit" in finding.observed, left_out) == (True, [])


@pytest.mark.slow
def test_the_summary_names_an_example_whose_fields_were_left_out(tmp_path):
    _, (left_out,) = attacked([b"add 5 " + b"[" * 20 + b"]" * 20], tmp_path)

    assert left_out.startswith("hostile values in the last or deepest fields of b'add 5 [[")
