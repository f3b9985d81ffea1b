"""A node's directory of release 6286cdb, whose log holds calls, goes on with effects."""

from __future__ import annotations

import itertools
import os
import shutil
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from releases.processes import Release
from support.variants import with_repeats

from dengine_sm import NodeBuilder
from dengine_sm._base.system.clock import ManualClock
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection

sys.path.insert(0, str(Path(__file__).with_name("data")))
import shop


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return Release.from_history(tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def written(old, tmp_path_factory):
    directory = tmp_path_factory.mktemp("written") / "data"
    return directory, old.shop("write", directory)


def builder(directory, machine=shop.Second, backend="file"):
    config = NodeConfig(NodeSection(data_dir=directory), StateMachineSection(backend))
    return NodeBuilder(config).state_machine(machine)


@pytest.mark.parametrize("backend", with_repeats(["file", "sqlite"], {"sqlite"}))
@pytest.mark.slow
async def test_a_kill_at_any_step_of_the_switch_loses_nothing(written, tmp_path, backend):
    """A copy of the directory around each change to its files is what a kill would leave."""
    directory, expected = shutil.copytree(written[0], tmp_path / "data"), written[1]
    copies, numbers, lock = {}, itertools.count(), threading.Lock()

    def copy():
        with lock, suppress(shutil.Error):  # another thread has removed a file
            made = shutil.copytree(directory, tmp_path / str(next(numbers)))
            files = [path for path in sorted(made.rglob("*")) if path.is_file()]
            copies[tuple((path.relative_to(made), hash(path.read_bytes())) for path in files)] = (
                made
            )

    def copying(function):
        def call(*arguments, **keywords):
            copy()
            return function(*arguments, **keywords)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync", "replace", "rename"):
            if hasattr(os, name):
                patch.setattr(os, name, copying(getattr(os, name)))
        patch.setattr(ApplicationState, "write", copying(ApplicationState.write))
        async with builder(directory, backend=backend).build():
            copy()

    assert len(copies) > 5
    for killed in copies.values():
        async with builder(killed, backend=backend).build() as node:
            assert expected == await shop.state_of(node), killed
        for state in killed.glob("state*"):
            shutil.rmtree(state)
        async with builder(killed, shop.Edited, backend).build() as node:
            assert expected == await shop.state_of(node), killed


async def test_old_timers_run_once_with_their_arguments(written, tmp_path):
    directory = shutil.copytree(written[0], tmp_path / "data")
    clock = ManualClock()

    async with builder(directory).clock(clock).build() as node:
        clock.advance(timedelta(hours=2).total_seconds())
        await node.tick()
        state, waiting = await shop.state_of(node)

    assert waiting == 0
    for prefix in ("in a snapshot", "in the log", "of version 2"):
        assert state.count(f"{prefix}: Refund(amount=Decimal('3600'))") == 1


@pytest.mark.slow
async def test_a_log_whose_last_call_overflowed_the_stack_opens(old, tmp_path):
    expected = old.shop("overflow", tmp_path / "data")
    refused = old.run("-m", "shop", "write", tmp_path / "data")

    async with builder(tmp_path / "data").build() as node:
        assert expected == await shop.state_of(node)
    assert refused.returncode != 0
