"""What a state stores and deletes although no command has asked for it."""

from __future__ import annotations

import asyncio
from typing import Annotated

import pytest
from support.applications import application_of, rows_of
from support.polling import until_async
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import Machine, Secret, command
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application._types.secret import SECRETS
from dengine_sm.storage._rows import STATE

pytestmark = pytest.mark.usefixtures("virtual_time")


class Vault(Machine):
    password: Annotated[str, Secret] = ""
    items: dict[int, int]

    @command
    def fill(self, count: int) -> None:
        self.items.update(dict.fromkeys(range(count), 0))

    @command
    def empty(self) -> None:
        self.items.clear()


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        yield cluster


async def test_the_service_stores_which_fields_are_secret(cluster):
    node = await cluster.start(Vault)

    assert b"password" in rows_of(node)[SECRETS]


async def test_the_first_effect_of_a_log_holds_the_whole_state(cluster):
    node = await cluster.start(Vault)
    await node.execute(Vault.fill, 3)
    state = application_of(node).state
    progress = Progress.unpack(state.store.get(STATE))
    progress.base = b""  # as after the logged calls of format 1
    stored = rows_of(node)
    del stored[STATE]
    state.store.write({STATE: progress.pack()})

    with state.pinned() as rows:
        effect, _ = state.evaluate(state.new_evaluation(), [], (0, 0), rows=rows)
    state.store.write({STATE: state.progress.pack()})

    assert effect.rows == stored


async def test_an_idle_node_deletes_the_rows_of_a_cleared_container_and_then_rests(cluster):
    node = await cluster.start(Vault)
    state = application_of(node).state
    await node.execute(Vault.fill, 1500)
    assert state.progress.rows == len(rows_of(node)) - 1

    await node.execute(Vault.empty)
    assert state.progress.rows > 100
    await until_async(lambda: state.progress.rows < 100, timeout_s=1)
    await asyncio.sleep(0.1)

    assert state.progress.rows == len(rows_of(node)) - 1
    assert not state.has_maintenance(converts=True)


async def test_a_state_that_is_loaded_from_a_snapshot_knows_its_schema(cluster):
    node = await cluster.start(Vault)
    await node.take_snapshot()

    joined = await cluster.start(Vault, is_temporary=True)

    state = application_of(joined).state
    assert state.version == 1
    assert state.schema_row == application_of(node).state.schema_row
