"""The node finds the optional members of its log once, and a shared log is a `SharedLog`."""

import re
import sys

import pytest
from conformance.plugins.stores import Unsynced
from support.cli import cli
from support.urls import Counter
from support.urls import url as url
from support.wallets import node_of, wallet

from dengine_sm import PluginError, connect
from dengine_sm.log.contract import CommitLog
from dengine_sm.log.shared import SharedLog
from dengine_sm.plugins import LogBackend, find

REFUSAL = "expected a SharedLog, observed Wrapper.*LogStore.*subclass.*0.15.0.*cluster seed"


class Minimal:
    """Forwards only what every log must have, and notes what else it is asked for."""

    def __init__(self, inner):
        self.inner = inner
        self.missed = []

    def __getattr__(self, name):
        if name in vars(CommitLog):
            return getattr(self.inner, name)
        self.missed.append(name)
        raise AttributeError(name)


class Wrapper:
    """Forwards every member."""

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def embedded(tmp_path):
    backend = find(LogBackend, "embedded")
    return backend.factory(tmp_path / "data/log", backend.options())


def shared(tmp_path):
    return SharedLog(tmp_path / "data/log", Unsynced(tmp_path / "log.db"))


def node_on(log, tmp_path):
    return node_of(wallet(1), tmp_path / "data", log)


async def test_a_running_node_looks_for_no_member(tmp_path):
    async with node_on(log := Minimal(embedded(tmp_path)), tmp_path) as node:
        log.missed.clear()

        await node.propose(b"2")
        await node.take_snapshot()
        node.status()
        node.statistics()

    assert log.missed == []


async def test_a_property_that_raises_fails_only_the_call_that_needs_it(tmp_path):
    class Unmeasured(Minimal):
        @property
        def syncs(self):
            raise RuntimeError("not measured")

    async with node_on(Unmeasured(embedded(tmp_path)), tmp_path) as node:
        assert (await node.propose(b"2")).succeeded
        with pytest.raises(RuntimeError, match="not measured"):
            node.statistics()


def test_a_wrapper_of_a_shared_log_is_refused(tmp_path):
    with pytest.raises(PluginError, match=REFUSAL):
        node_on(Wrapper(shared(tmp_path)), tmp_path)


def test_another_log_that_says_it_is_shared_is_refused(tmp_path):
    log = Wrapper(embedded(tmp_path))
    log.is_shared = True

    with pytest.raises(PluginError, match=REFUSAL):
        node_on(log, tmp_path)


async def test_a_subclass_of_shared_log_runs(tmp_path):
    class Counting(SharedLog):
        appends = 0

        async def append(self, batch):
            self.appends += 1
            await super().append(batch)

    log = Counting(tmp_path / "data/log", Unsynced(tmp_path / "log.db"))
    async with node_on(log, tmp_path) as node:
        before = log.appends
        assert (await node.propose(b"2")).succeeded
        assert log.appends == before + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ["backup", "copy.tar", "--target", "URL"],
        ["history", "--target", "URL"],
        ["cluster", "seed", "backup.tar", "--target", "URL"],
        ["move", "URL", "--target", "./data"],
    ],
    ids=lambda words: words[0],
)
def test_a_tool_refuses_a_wrapper_of_a_shared_log(tmp_path, monkeypatch, url, words):
    monkeypatch.chdir(tmp_path)
    with connect(Counter, "./data") as counter:
        counter.serve()
        counter.execute(Counter.add)
    cli("backup", "backup.tar", "--target", "./data")
    plugin = sys.modules[find(LogBackend, "lite").factory.__module__]
    monkeypatch.setattr(plugin, "SharedLog", lambda *arguments: Wrapper(SharedLog(*arguments)))

    result = cli(*[url if word == "URL" else word for word in words], code=None)

    assert result.exit_code != 0
    assert re.search(REFUSAL, result.output), result.output
    with connect(Counter, "./data") as counter:
        counter.serve()
        assert counter.query(Counter.read) == 1
