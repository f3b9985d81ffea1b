"""A snapshot that is taken while another node still uploads the previous one."""

import asyncio
import logging
from contextlib import suppress

import pytest
from conformance.plugins.stores import Unsynced
from support.polling import until_async
from support.shared_nodes import PUT, node_of

from dengine_sm import CommitLogError, DEngineError
from dengine_sm.node._internal import core_of


@pytest.mark.parametrize("first_upload", ["succeeds", "fails", "hangs"])
async def test_an_upload_waits_for_the_previous_one(tmp_path, monkeypatch, caplog, first_upload):
    exchange = "dengine_sm.log._snapshot_exchange"
    monkeypatch.setattr(f"{exchange}._UPLOAD_POLL_S", 0.01)
    limit_s = 0.05 if first_upload == "hangs" else 3600
    monkeypatch.setattr(f"{exchange}.size_of_files", lambda _: limit_s * (1 << 20))
    monkeypatch.setattr("dengine_sm._base.reporting.progress._INTERVAL_S", 0)
    caplog.set_level(logging.INFO, "dengine_sm.log")
    uploaders = []
    released = asyncio.Event()

    class HoldsFirstUpload(Unsynced):
        async def write_blob(self, chunks):
            uploaders.append(self)
            if len(uploaders) == 1:
                await released.wait()
                if first_upload == "fails":
                    raise CommitLogError("refused")
            return await super().write_blob(chunks)

    async def snapshot(node):
        await node.propose(PUT)
        with suppress(DEngineError):
            return await node.take_snapshot()

    nodes = [node_of(tmp_path, name, HoldsFirstUpload) for name in "ab"]
    async with nodes[0], nodes[1]:
        first = asyncio.ensure_future(snapshot(nodes[0]))
        await until_async(lambda: uploaders)
        [idle] = [one for one in nodes if core_of(one).log.store is not uploaders[0]]

        second = asyncio.ensure_future(snapshot(idle))
        await until_async(lambda: "a snapshot waits for the upload of the node" in caplog.text)
        if first_upload != "hangs":
            assert len(uploaders) == 1
            released.set()

        assert await second
        assert uploaders.count(core_of(idle).log.store) == 1
        released.set()
        await first
