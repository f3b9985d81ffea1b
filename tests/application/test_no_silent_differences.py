"""Places where a call or a dump could silently differ from what its caller expects."""

import decimal
import json

import pytest
from support.cli import cli
from support.site import site, small_site

from dengine_sm import connect
from dengine_sm.client import BlockingClient


def test_a_blocking_client_carries_its_callers_decimal_context(tmp_path):
    machine = site()
    with (
        connect(machine, tmp_path).serve(),
        BlockingClient(f"unix:{tmp_path}/.connect/node") as client,
    ):
        with decimal.localcontext(prec=2):
            client.execute(machine.do, "self.owner = User(str(Decimal(2) / 3))")

        observed = client.query(machine.show, "self.owner.name, len(str(Decimal(2) / 3))")

    assert observed == "('0.67', 30)"


@pytest.mark.slow
@pytest.mark.every_python
def test_a_dump_by_old_code_has_the_newer_fields(tmp_path):
    old, new = small_site(), small_site(User="nick: str = ''", Site="motto: str = 'hi'")
    for machine, code in (old, "pass"), (new, "self.users[1] = User('ann', nick='a')"):
        with connect(machine, tmp_path).serve() as connection:
            connection.execute(machine.do, code)

    with connect(old, tmp_path).serve():
        output = cli("dump", "--target", tmp_path).stdout

    values = {line["field"]: line["value"] for line in map(json.loads, output.splitlines()[1:])}
    assert (values["users"]["nick"], values["motto"]) == ("a", "hi")
