"""An operator sees how many idempotency keys are stored, and how much of a snapshot they take."""

import asyncio
import uuid
from datetime import timedelta
from types import SimpleNamespace

import pytest
from support.applications import builder, node_of, program
from support.cli import cli_json

from dengine_sm import Machine, ManualClock, command, connect
from dengine_sm.application._runtime.idempotency import SMALL_KEY_BYTES
from dengine_sm.log._snapshot_share import share_warning
from dengine_sm.log.store import Space

pytestmark = pytest.mark.one_python

MIB = 1 << 20


class Printer(Machine):
    pages: int = 0

    @command
    def print(self, size: int) -> bytes:
        self.pages += 1
        return bytes(size)


async def print_with_keys(node, count, size=0):
    calls = [node.once(str(uuid.uuid4())).execute(Printer.print, size) for _ in range(count)]
    await asyncio.gather(*calls)


def test_the_status_and_a_metric_count_the_keys_also_without_a_node(tmp_path):
    data = f"{tmp_path}/data/"
    with connect(Printer, data) as printer, printer.serve():
        printer.execute(Printer.print, 0)
        assert "\ndengine_sm_idempotency_keys 0.0\n" in printer.metrics()

        for key in "abcab":
            printer.once(key).execute(Printer.print, 0)
        assert "\ndengine_sm_idempotency_keys 3.0\n" in printer.metrics()
        assert printer.status()["machine"]["idempotency_keys"] == 3

    [status] = cli_json("status", "--target", data)
    assert status["machine"]["idempotency_keys"] == 3


@pytest.mark.parametrize("result_bytes", [0, 2000])
async def test_the_estimate_is_what_the_keys_add_to_a_snapshot(tmp_path, result_bytes):
    async with node_of(Printer, tmp_path) as node:
        assert await node._core._estimate_key_bytes() == 0

        await print_with_keys(node, 300, result_bytes)
        await node.take_snapshot()

        stored_bytes = node.statistics().snapshot_bytes
        assert await node._core._estimate_key_bytes() == pytest.approx(stored_bytes, rel=0.1)
        assert 300 * (SMALL_KEY_BYTES + result_bytes) == pytest.approx(stored_bytes, rel=0.1)


async def test_a_shorter_retention_deletes_the_keys_that_are_stored(tmp_path):
    source = """
        from datetime import timedelta

        class Till(Machine, key_retention=timedelta(hours={hours})):
            sold: int = 0

            @command
            def sell(self) -> None:
                self.sold += 1
    """
    old = program(source.format(hours=24)).Till
    new = program(source.format(hours=1)).Till
    clock = ManualClock()

    async with builder(old, tmp_path).clock(clock).build() as node:
        await node.once("early").execute(old.sell)
        clock.advance(timedelta(hours=2).total_seconds())
        await node.once("late").execute(old.sell)
        assert (await node.describe_machine())["idempotency_keys"] == 2

    async with builder(new, tmp_path).clock(clock).build() as node:
        await node.execute(new.sell)
        assert (await node.describe_machine())["idempotency_keys"] == 1


@pytest.mark.parametrize(("key_mib", "is_named"), [(0, False), (9, False), (10, True), (40, True)])
def test_the_warning_names_the_retention_if_keys_are_a_quarter_of_the_snapshot(key_mib, is_named):
    store = SimpleNamespace(snapshot_share=0.2, estimate_blob_bytes=len)
    space = Space(used_bytes=0, limit_bytes=100 * MIB, setting="quota_bytes")

    warning = share_warning(store, space, 40 * MIB, key_mib * MIB)

    assert "the newest snapshot has 40.0 MiB" in warning
    assert ("key_retention" in warning) == is_named
