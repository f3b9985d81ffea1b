"""Places where a call or a dump could silently differ from what its caller expects."""

import decimal
import json

import pytest
from support.cli import cli
from support.site import site, small_site

from dengine_sm import Machine, command, connect
from dengine_sm.client import BlockingClient


def test_a_blocking_client_carries_its_callers_decimal_context(tmp_path):
    machine = site()
    with connect(machine, tmp_path), BlockingClient(f"unix:{tmp_path}/.connect/node") as client:
        with decimal.localcontext(prec=2):
            client.execute(machine.do, "self.owner = User(str(Decimal(2) / 3))")

        observed = client.query(machine.show, "self.owner.name, len(str(Decimal(2) / 3))")

    assert observed == "('0.67', 30)"


@pytest.mark.slow
@pytest.mark.every_python
def test_a_dump_by_old_code_has_the_newer_fields(tmp_path):
    old, new = small_site(), small_site(User="nick: str = ''", Site="motto: str = 'hi'")
    for machine, code in (old, "pass"), (new, "self.users[1] = User('ann', nick='a')"):
        with connect(machine, tmp_path) as connection:
            connection.execute(machine.do, code)

    with connect(old, tmp_path):
        output = cli("dump", "--target", tmp_path).stdout

    values = {line["field"]: line["value"] for line in map(json.loads, output.splitlines()[1:])}
    assert (values["users"]["nick"], values["motto"]) == ("a", "hi")


def test_a_loop_that_misses_appended_items_warns(caplog):
    class Crawler(Machine):
        to_visit: list[int]

        @command
        def add(self, page: int) -> None:
            self.to_visit.append(page)

        @command
        def crawl(self, follows: bool) -> None:
            for page in self.to_visit:
                self.to_visit.extend([page + 1] * follows)

    crawler = Crawler()
    crawler.add(1)
    crawler.crawl(False)
    assert not caplog.records

    crawler.crawl(True)

    assert "has not visited" in caplog.text
    assert caplog.messages[0].startswith(f"{__file__}:")
