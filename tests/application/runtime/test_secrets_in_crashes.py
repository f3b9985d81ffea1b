"""The text of an exception stays out of logs and stored failures once there is a `Secret`."""

import traceback

import pytest
from support.applications import application_of, node_of, program
from support.migrations import deployed, rows_of, shop
from support.polling import until_async

from dengine_sm import CommandFailed, Rejected
from dengine_sm.application._model.hidden_text import without_text
from dengine_sm.application._tasks import admin
from dengine_sm.application.failures import ConversionFailed

CARD = "4242-" + "7310"
SHOP = """
from datetime import timedelta
from typing import Annotated
from pydantic import SecretStr
from dengine_sm import Rejected, Secret, after_commit, task
from dengine_sm.application import pending_tasks

def crash(card):
    try:
        int(card)
    except ValueError as exc:
        error = KeyError(card)
        error.add_note(card)
        raise ExceptionGroup(card, [error]) from exc

@task(attempts=1)
def charge(card: Annotated[str, TASK_MARK]) -> None:
    crash(card)

class Shop(Machine):
    pin: Annotated[str, FIELD_MARK] = ""
    keys: list[KEY]

    @command
    def pay(self, card: str) -> None:
        crash(card)

    @command
    def refuse(self, card: str) -> None:
        raise Rejected(card)

    @command
    def order(self, card: str) -> None:
        after_commit(charge, card)
        self.call_later(timedelta(0), Shop.pay, card)
        self.call_later(timedelta(0), Shop.refuse, card)

    @query
    def errors(self) -> list[str]:
        return [task.error for task in pending_tasks(self) if task.error]
"""


def shop_with(field_mark="None", task_mark="None", key="str"):
    text = SHOP.replace("FIELD_MARK", field_mark).replace("TASK_MARK", task_mark)
    return program(text.replace("KEY", key)).Shop


async def crash_everything(machine, data, caplog):
    """Crash a task, two timers and a command; return the task's error and the caller's."""
    async with node_of(machine, data) as node:
        count = len(await node.query(machine.errors))
        caplog.clear()
        await node.execute(machine.order, CARD)
        await until_async(lambda: len(caplog.records) >= 3)
        with pytest.raises(CommandFailed) as raised:
            await node.execute(machine.pay, CARD)

        async def has_stored_error():
            return len(await node.query(machine.errors)) > count

        await until_async(has_stored_error)
        return (await node.query(machine.errors))[-1], raised.value


@pytest.mark.parametrize(
    "marks", [{"field_mark": "Secret"}, {"task_mark": "Secret"}, {"key": "SecretStr"}]
)
async def test_only_the_caller_gets_the_text_also_after_a_rollback(tmp_path, caplog, marks):
    for machine in shop_with(**marks), shop_with(key=marks.get("key", "str")):
        stored, raised = await crash_everything(machine, tmp_path, caplog)

        assert CARD not in caplog.text + stored
        assert caplog.text.count("KeyError") == caplog.text.count("ValueError: (its") == 3
        assert "in crash" in caplog.text and stored.startswith("ExceptionGroup")
        assert CARD in str(raised) and CARD in str(raised.__cause__)


async def test_a_first_mark_hides_the_errors_that_were_stored_before(tmp_path, caplog):
    stored, _ = await crash_everything(shop_with(), tmp_path, caplog)
    assert CARD in stored and CARD in caplog.text

    async with node_of(shop_with(field_mark="Secret"), tmp_path) as node:
        with application_of(node).state.reading() as scope:
            [task], _ = admin.page(scope, "tasks", "")

    assert task["error"] == "ExceptionGroup"


async def test_a_wrong_annotation_of_a_stored_task_stops_no_other_command(tmp_path, caplog):
    await crash_everything(shop_with(), tmp_path, caplog)
    mistyped = program(
        SHOP.replace("Annotated[str, TASK_MARK]", "'timedelta.Missing'")
        .replace("FIELD_MARK", "None")
        .replace("KEY", "str")
    ).Shop

    async with node_of(mistyped, tmp_path) as node:
        with pytest.raises(Rejected):
            await node.execute(mistyped.refuse, CARD)


async def test_the_mark_of_a_task_is_stored_although_no_command_schedules_it(tmp_path, caplog):
    await crash_everything(shop_with(), tmp_path, caplog)
    marked = shop_with(task_mark="Secret")
    async with node_of(marked, tmp_path) as node:
        with pytest.raises(CommandFailed):
            await node.execute(marked.pay, "x")

    async with node_of(shop_with(), tmp_path) as node:
        with application_of(node).state.reading() as scope:
            [task], _ = admin.page(scope, "tasks", "")

    assert CARD not in str(task)


def test_a_converter_that_fails_shows_neither_its_value_nor_its_text():
    old = shop("cards: list[Annotated[str, Secret]]")

    class New(old.Shop, version=2):
        cards: list[int]

        @staticmethod
        def convert_cards(card: str) -> int:
            return int(card)

    with pytest.raises(ConversionFailed, match="ValueError") as raised:
        deployed(New, rows_of(old, f"self.cards.append({CARD!r})"))

    assert CARD not in "".join(traceback.format_exception(raised.value))


def test_a_stand_in_has_no_variables_and_survives_a_cycle():
    def fail(card):
        raise ValueError(card)

    with pytest.raises(ValueError, match=CARD) as raised:
        fail(CARD)
    raised.value.__cause__ = KeyError(CARD)
    raised.value.__cause__.__cause__ = raised.value

    copy = without_text(raised.value)

    shown = traceback.TracebackException.from_exception(copy, capture_locals=True)
    text = "".join(shown.format())
    assert CARD not in text and "KeyError" in text and "in fail" in text
