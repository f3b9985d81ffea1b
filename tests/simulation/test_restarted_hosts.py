"""An upgraded host does not wait for a snapshot that a restarted old host will never publish."""

import asyncio

import pytest
from simulation.cluster import scenario
from simulation.journal import DearerLines, DearerUncomparedLines, Lines, UncomparedLines
from simulation.world import now


@pytest.mark.parametrize(
    ("old_machine", "new_machine"), [(Lines, DearerLines), (UncomparedLines, DearerUncomparedLines)]
)
@scenario
async def test_the_uploader_is_killed_and_returns_with_a_damaged_snapshot(
    cluster, old_machine, new_machine
):
    """It notices the damage only after it has applied the next entry, so it misses the mark."""
    uploads = []

    async def hang(chunks):
        uploads.append(chunks)
        await asyncio.Future()

    old, new = await cluster.start(old_machine, 2)
    await old.call(lambda node: node.propose(b"1"))
    new.kill()
    new.machine = new_machine
    old.store.write_blob = hang

    starting = asyncio.create_task(new.start())
    while not uploads:
        await asyncio.sleep(0.1)
    await old.call(lambda node: node.propose(b"2"))
    old.kill()

    del old.store.write_blob
    max(old.data.glob("snapshots/*/state")).write_bytes(b"damaged")
    returned_s = now()
    await old.start()
    await starting

    assert now() - returned_s < 15
