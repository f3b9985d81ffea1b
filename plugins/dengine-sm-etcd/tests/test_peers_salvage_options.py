"""A state machine with options is moved to `peers`, and salvaged from there."""

import sys

import pytest
from support.cli import cli
from support.peers import CLI, local_peers

from dengine_sm import connect
from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection

pytestmark = pytest.mark.slow

MODULE = """
from dataclasses import dataclass

from dengine_sm import SimpleStateMachine

@dataclass
class Options:
    rate: int
    currency: str

class Wallet(SimpleStateMachine):
    total = 0

    def __init__(self, directory, options: Options): self._rate = options.rate
    def query(self, query): return b"%d" % self.total
    def save(self, path): path.write_text(str(self.total))
    def load(self, path): self.total = int(path.read_text())

    def apply(self, command):
        self.total += self._rate * int(command)
        return b"%d" % self.total
"""


@pytest.fixture
def wallet_class(tmp_path, monkeypatch):
    (tmp_path / "rated_wallet.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    yield __import__("rated_wallet").Wallet

    del sys.modules["rated_wallet"]


def test_salvage_takes_the_options_from_a_file_and_from_flags(wallet_class, tmp_path):
    section = StateMachineSection(options={"rate": 3, "currency": "EUR"})
    config = NodeConfig(NodeSection(data_dir=tmp_path / "data"), state_machine=section)
    with connect(wallet_class, config) as wallet, wallet.serve():
        wallet.execute(b"5")

    without_rate = "--machine", f"{tmp_path}/rated_wallet.py:Wallet", "--option", "currency=EUR"
    flags = *without_rate, "--option", "rate=3"
    with local_peers(tmp_path / "peers") as peers:
        url = peers.found().url(0)
        cli("move", "data/", "--target", url, *flags)
        assert cli("call", "1", "--target", url, *flags).stdout.strip() == "18"
        peers.until_voting()  # so the first host has applied that
        peers.stop(0, 1, 2)

        file = tmp_path / "node.toml"
        file.write_text(f"log.url = '{url}'\nstate_machine.options.rate = 3")
        backup = tmp_path / "wallet.tar"
        salvage = peers.spawn("salvage", *CLI, "peers", "salvage", file, backup, *without_rate)

        assert salvage.wait() == 0, peers.output("salvage")

    assert cli("query", "total", "--target", backup, *flags).stdout.strip() == "18"
