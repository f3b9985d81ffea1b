"""What the caller of a command learns when the store has lost records during its append."""

import pytest
from log.scripted_cluster import ScriptedCluster

from dengine_sm.errors import ProposalOutcomeUnknown
from dengine_sm.log.contract import Batch

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_a_command_that_is_stored_at_a_position_already_read_may_be_committed(tmp_path):
    (tmp_path / "node").mkdir()
    async with ScriptedCluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.command()
        stored = []

        async def append_at_the_last_position(key, kind, data, after):
            stored.append(data)
            return after.position

        cluster.store.append = append_at_the_last_position
        batch = Batch()
        results = batch.add_many([b"command"])
        await cluster.log.append(batch)

        with pytest.raises(ProposalOutcomeUnknown, match=r"record is number.*may be committed"):
            await results
        assert len(stored) == 1
