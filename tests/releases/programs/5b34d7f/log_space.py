"""A log store reports its space, and tells the node that it is full or refuses for good."""

import asyncio
import runpy
from pathlib import Path

from meter import Meter
from support.polling import until_result

from dengine_sm import CommitLogError, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Space, StoreFullError, StoreUnavailableError, SupportsSpace

Base = runpy.run_path(str(Path(__file__).parents[1] / "1602308/log_store.py"))["SqliteStore"]
REFUSALS = []


class DiskFullError(StoreFullError):
    is_of_records = False


class Limited(Base, SupportsSpace):
    async def measure_space(self):
        return Space(30, 100, "a limit", drops_history=False)

    async def append(self, key, kind, data, after):
        if REFUSALS and kind == "log":
            raise REFUSALS[-1]
        return await super().append(key, kind, data, after)


async def is_refusal_lasting(node, refusal):
    REFUSALS.append(refusal)
    try:
        await node.propose(b"1")
    except CommitLogError as error:
        return error.is_lasting
    finally:
        REFUSALS.clear()
    raise AssertionError(f"{refusal!r} has not refused the command")


async def main():
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=Path("node")))).state_machine(Meter)
    async with builder.commit_log(SharedLog(Path("node"), Limited(Path("log.db")))).build() as node:
        denied = StoreUnavailableError("denied", is_in_doubt=False, is_lasting=True)
        assert await is_refusal_lasting(node, denied) is True
        assert await is_refusal_lasting(node, DiskFullError("full")) is False
        assert (await node.propose(b"2")).value == b"2"
        described = await until_result(node.describe_log, lambda found: "used_bytes" in found)
        assert (described["used_bytes"], described["limit_bytes"]) == (30, 100)


asyncio.run(main())
