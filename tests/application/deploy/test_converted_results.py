"""A caller gets no default in place of a value that a version's converter has moved."""

import pytest
from support.applications import program

from dengine_sm import connect
from dengine_sm._base.codec import decode_any
from dengine_sm.application._model.operations import result_of
from dengine_sm.application.failures import UnreadableResult, decode_answer
from dengine_sm.contract import ApplyResult, Outcome

RELEASES = """
from dataclasses import dataclass

@dataclass
class Euros:
    amount: float = 0.0
@dataclass
class Cents:
    %s
    cents: int = 0
@dataclass
class Mills:
    mills: int = 0

class First(Machine):
    invoice: Euros = Euros(29.5)
    @command
    def take(self) -> Euros: return self.invoice

class Second(First, version=2):
    invoice: Cents = Cents()
    convert_invoice = staticmethod(lambda old: Cents(round(old.amount * 100)))
    @command
    def take(self) -> Cents: return self.invoice

class Third(Second, version=3):
    invoice: Mills = Mills()
    convert_invoice = staticmethod(lambda old: Mills(old.cents * 10))
    @command
    def take(self) -> Mills: return self.invoice
""".replace("@dataclass", "@dataclass(frozen=True)")
ALONE = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Cents:
    cents: int = 0

class Second(Machine, version=2, data_name="First"):
    invoice: Cents = Cents()
    @command
    def take(self) -> Cents: return self.invoice
"""


@pytest.mark.parametrize("dropped", ["", "__dropped__ = ('amount',)"])
@pytest.mark.parametrize("version", ["Second", "Third"])
def test_an_answer_has_a_tombstone_for_the_field_of_each_earlier_version(dropped, version):
    code = program(RELEASES % dropped)
    newer = getattr(code, version)
    invoice = newer().take()
    answer = newer.take.answer(invoice)

    with pytest.raises(TypeError, match=r"Euros\.amount: a migration has moved this field"):
        decode_answer(code.First.take.result_type, decode_any(answer)[1])
    assert decode_answer(newer.take.result_type, decode_any(answer)[1]) == invoice


def test_an_old_caller_is_refused_after_its_class_was_deleted():
    old, new = program(RELEASES % "").First, program(ALONE)
    answer = new.Second.take.answer(new.Cents(2950))

    with pytest.raises(UnreadableResult, match=r"version 2 has no Euros\.amount"):
        result_of(old.take, ApplyResult(1, Outcome.APPLIED, answer))


def test_a_retry_gets_no_default_after_the_earlier_class_was_deleted(tmp_path):
    code, alone = program(RELEASES % ""), program(ALONE).Second
    for machine in code.First, code.Second:
        with connect(machine, tmp_path) as db, db.serve():
            assert db.once("once").execute(machine.take) == code.Euros(29.5)

    with connect(alone, tmp_path) as db, db.serve(), pytest.raises(UnreadableResult):
        db.once("once").execute(alone.take)
