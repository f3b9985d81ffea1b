"""The rules of the shop, without a node."""

from datetime import date
from pathlib import Path

import pytest

from dengine_sm.application import pending_tasks, run_tasks
from dengine_sm.conformance import MachineTests
from tickets.shop import Booking, SeatTaken, Shop

SHOW = date(2030, 1, 1)


def test_only_the_first_buyer_of_a_seat_gets_a_receipt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tickets.shop.MAIL", tmp_path)
    shop = Shop()

    shop.book(Booking(show=SHOW, seat=7, email="first@example.org"))
    with pytest.raises(SeatTaken):
        shop.book(Booking(show=SHOW, seat=7, email="second@example.org"))
    run_tasks(shop)

    [receipt] = tmp_path.iterdir()
    assert receipt.read_text().startswith("To: first@example.org\nSubject: Ticket 1\n")


def test_a_sale_that_is_repeated_after_a_restore_gets_no_second_receipt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tickets.shop.MAIL", tmp_path)

    for seats in ([7], [8, 7], [9]):  # each restore has lost all sales
        shop = Shop()
        for seat in seats:
            shop.book(Booking(show=SHOW, seat=seat, email="buyer@example.org"))
        run_tasks(shop)

    assert len([*tmp_path.iterdir()]) == 3


@pytest.mark.slow
class TestShop(MachineTests):
    machine = Shop

    def invariant_no_seat_is_sold_twice(self, shop: Shop) -> None:
        seats = {(ticket.show, ticket.seat) for ticket in shop.tickets.values()}
        assert len(seats) == len(shop.tickets)

    def invariant_each_ticket_has_a_receipt_to_send(self, shop: Shop) -> None:
        receipts = [task for task in pending_tasks(shop) if task.name == "send_receipt"]
        assert len(receipts) == len(shop.tickets)
