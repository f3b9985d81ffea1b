"""The warning about a large snapshot says when idempotency keys are the cause."""

import asyncio
import os
import uuid

import pytest
from etcd_machinery import one_member
from support.cli import cli_async
from support.polling import until_async

from dengine_sm import Machine, command, connect_async

pytestmark = pytest.mark.slow

LARGE = "but its share of the quota is 3.2 MiB"


class Printer(Machine):
    archive: list[bytes]

    @command
    def print(self, size: int) -> bytes:
        return os.urandom(size)

    @command
    def store(self, page: bytes) -> None:
        self.archive.append(page)


async def status_of(url):
    return " ".join((await cli_async("status", "--target", url)).output.split())


async def test_the_warning_names_the_retention_only_when_keys_are_a_large_part(tmp_path, caplog):
    async def warning():
        return (await printer.status())["shared_log"]["warning"]

    with one_member(tmp_path) as etcd:
        url = f"etcd://127.0.0.1:{etcd.ports[0]}/printer?quota_bytes=16MiB"
        async with connect_async(Printer, url) as printer, printer.serve():
            for _ in range(28):
                await printer.execute(Printer.store, os.urandom(1 << 17))
            await cli_async("snapshot", "--target", url)
            await until_async(lambda: LARGE in caplog.text)
            assert "key_retention" not in await warning() + caplog.text

            keys = [printer.once(str(uuid.uuid4())) for _ in range(10_000)]
            await asyncio.gather(*(key.execute(Printer.print, 0) for key in keys))
            assert "Idempotency keys take about 1." in await warning()

        assert "Idempotency keys take about 1." in await status_of(url)
