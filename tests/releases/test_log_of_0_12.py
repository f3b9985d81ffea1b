"""A plugin's subclass or wrapper of a `SharedLog` of 0.12.0 gets no new attribute."""

from conformance.stores import Unsynced
from support.wallets import node_of, wallet

from dengine_sm.log.shared import SharedLog


class Slotted:
    """Forwards every member, and has room only for the one that a node of 0.12.0 sets."""

    __slots__ = ("count_retained", "inner")

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Sending(SharedLog):
    def send_snapshot_files(self):
        return "sent by the plugin"


async def test_a_wrapper_need_not_accept_a_new_attribute(tmp_path):
    log = Slotted(SharedLog(tmp_path / "data/log", Unsynced(tmp_path / "log.db")))

    async with node_of(wallet(1), tmp_path / "data", log) as node:
        index = (await node.propose(b"2")).index

        assert (await node.take_snapshot()).last_included.index == index


async def test_a_subclass_keeps_its_own_method(tmp_path):
    log = Sending(tmp_path / "data/log", Unsynced(tmp_path / "log.db"))

    async with node_of(wallet(1), tmp_path / "data", log):
        assert log.send_snapshot_files() == "sent by the plugin"
