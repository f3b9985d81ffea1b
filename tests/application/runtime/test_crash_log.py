"""The node logs a crashed command, because its caller may not."""

from __future__ import annotations

import pytest

from dengine_sm import CommandFailed, Machine, Rejected, command, connect


class Billing(Machine):
    invoices: dict[int, int]

    @command
    def refund(self, card: str) -> int:
        if not card:
            raise Rejected("expected a card")
        return self.invoices[len(card)]


def test_each_crash_is_logged_once_without_its_arguments_and_up_to_a_limit(tmp_path, caplog):
    def crashes():
        return [one for one in caplog.records if one.name == "dengine_sm.application"]

    with connect(Billing, tmp_path).serve() as billing:
        with pytest.raises(Rejected):
            billing.execute(Billing.refund, "")
        with pytest.raises(CommandFailed):
            billing.execute(Billing.refund, "4111-1111")
        [crash] = crashes()
        for _ in range(20):
            with pytest.raises(CommandFailed):
                billing.execute(Billing.refund, "4111-1111")

    assert (crash.levelname, crash.getMessage()) == ("ERROR", "the command refund has crashed")
    assert "return self.invoices[len(card)]" in caplog.text
    assert "KeyError: 9" in caplog.text
    assert "4111-1111" not in caplog.text
    assert crash.exc_info[2].tb_frame.f_locals == {}
    assert len(crashes()) == 10
