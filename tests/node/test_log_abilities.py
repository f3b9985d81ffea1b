"""The node finds the optional members of its log when it opens it, and keeps them."""

from functools import cached_property

import pytest
from conformance.stores import Unsynced
from support.wallets import node_of, wallet

from dengine_sm.log._abilities import LogAbilities
from dengine_sm.log.contract import CommitLog, SharedCommitLog
from dengine_sm.log.shared import SharedLog
from dengine_sm.plugins import LogBackend, find

REQUIRED = {*vars(CommitLog), *vars(SharedCommitLog)}


class Minimal:
    """Forwards only what every log must have, and notes what else it is asked for."""

    def __init__(self, inner):
        self.inner, self.missed, self.forwards_all = inner, [], False

    def __getattr__(self, name):
        if name in REQUIRED or self.forwards_all:
            return getattr(self.inner, name)
        self.missed.append(name)
        raise AttributeError(name)


class WholeWhileOpen(Minimal):
    async def open(self, clock, *, is_new):
        await self.inner.open(clock, is_new=is_new)
        self.forwards_all = True

    async def close(self):
        await self.inner.close()
        self.forwards_all = False


def embedded(tmp_path):
    backend = find(LogBackend, "embedded")
    return backend.factory(tmp_path / "data/log", backend.options())


def shared(tmp_path):
    return SharedLog(tmp_path / "data/log", Unsynced(tmp_path / "log.db"))


def node_on(log, tmp_path):
    return node_of(wallet(1), tmp_path / "data", log)


@pytest.mark.parametrize(("inner", "polled"), [(embedded, set()), (shared, {"outage"})])
async def test_a_running_node_looks_for_no_member(tmp_path, inner, polled):
    async with node_on(log := Minimal(inner(tmp_path)), tmp_path) as node:
        log.missed.clear()

        await node.propose(b"2")
        await node.take_snapshot()
        node.status()
        node.statistics()

    assert polled == set(log.missed)


async def test_members_may_exist_only_while_the_log_is_open(tmp_path):
    node = node_on(log := WholeWhileOpen(shared(tmp_path)), tmp_path)

    for _ in range(2):
        async with node:
            assert log.inner.cluster_id == node.cluster_id
            assert log.node_name in log.inner.duties()
        assert node.status().divergence == ""


def test_a_partial_wrapper_that_hides_its_store_gets_a_warning(tmp_path, caplog):
    class Hiding(Minimal):
        count_retained, store = len, object()

    assert LogAbilities(Hiding(shared(tmp_path))).cluster is None
    assert "Hiding keeps no history" in caplog.text


async def test_the_cluster_id_is_not_read_before_the_log_is_open(tmp_path):
    class Caching(WholeWhileOpen):
        @cached_property
        def cluster_id(self):
            return 7 if self.forwards_all else 0

    async with node_on(Caching(shared(tmp_path)), tmp_path) as node:
        assert node.cluster_id == 7


async def test_a_property_that_raises_fails_only_the_call_that_needs_it(tmp_path):
    class Unmeasured(Minimal):
        @property
        def syncs(self):
            raise RuntimeError("not measured")

    async with node_on(Unmeasured(embedded(tmp_path)), tmp_path) as node:
        assert (await node.propose(b"2")).succeeded
        with pytest.raises(RuntimeError, match="not measured"):
            node.statistics()


async def test_an_outage_may_be_unset_until_there_is_one(tmp_path):
    async with node_on(log := Minimal(shared(tmp_path)), tmp_path) as node:
        assert node.outage == ""
        log.outage = "no route"
        assert node.outage == "no route"
        log.outage = None
        assert node.outage == ""
