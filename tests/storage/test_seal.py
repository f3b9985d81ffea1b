"""A start after a clean stop compares the files with their seal, and scrubs in the background."""

from __future__ import annotations

import asyncio
import logging
import threading
from pathlib import Path
from typing import Any

import pytest
from support.applications import Inventory, application_of, node_of
from support.nodes import BACKENDS, node_on

from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.parametrize("backend", sorted({"lmdb", "sqlite"} & {*BACKENDS}))

PUTS = [encode_command(Put(b"key-%04d" % number, b"1")) for number in range(1500)]
CHECKED = "checking the state"
SCRUBBED = "the background check has found all rows"


@pytest.fixture(autouse=True)
def small_states_are_sealed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("dengine_sm.storage._seal_and_scrub._SEALED_BYTES", 0)
    monkeypatch.setattr("dengine_sm._base.reporting.progress._INTERVAL_S", 0)
    caplog.set_level(logging.INFO)


async def scrubbed() -> None:
    for thread in threading.enumerate():
        if thread.name == "dengine-sm-scrub":
            await asyncio.to_thread(thread.join)


def checks_before_serving(caplog: pytest.LogCaptureFixture) -> bool:
    checks = [record for record in caplog.records if CHECKED in record.getMessage()]
    return any(record.threadName != "dengine-sm-scrub" for record in checks)


@pytest.mark.slow
async def test_a_sealed_state_is_checked_in_the_background(
    tmp_path: Path, backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_on(tmp_path, backend) as node:
        await node.propose_many(PUTS)
    async with node_on(tmp_path, backend):
        pass  # a stop during the scrub seals again

    async with node_on(tmp_path, backend) as node:
        await node.propose_many(PUTS)
        await scrubbed()

    assert SCRUBBED in caplog.text
    assert not checks_before_serving(caplog)


@pytest.mark.slow
async def test_an_application_is_sealed(
    tmp_path: Path, backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_of(Inventory, tmp_path, backend=backend) as node:
        await node.execute(Inventory.add, "chair")
    caplog.clear()

    async with node_of(Inventory, tmp_path, backend=backend) as node:
        await scrubbed()
        assert await node.query(Inventory.free, "chair") == 1

    assert SCRUBBED in caplog.text
    assert not checks_before_serving(caplog)


async def test_damage_after_the_stop_is_repaired_before_the_start(
    tmp_path: Path, backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_on(tmp_path, backend) as node:
        await node.propose_many(PUTS)
    file = max(tmp_path.glob("state-1/*"), key=lambda path: path.stat().st_size)
    file.write_bytes(file.read_bytes().replace(b"key-0700", b"key-070/"))

    async with node_on(tmp_path, backend) as node:
        assert "rebuilding the state: it does not open" in caplog.text
        assert await node.read(b"key-0700") == b"1"


async def test_the_scrub_finds_a_row_that_was_lost_before_the_stop(
    tmp_path: Path, backend: str
) -> None:
    async with node_on(tmp_path, backend) as node:
        await node.propose_many(PUTS)
        application_of(node).storage_engine.write({b"key-0700": None})

    async with node_on(tmp_path, backend) as node:
        await scrubbed()
        assert await node.read(b"key-0700") == b"1"


async def test_the_scrub_finds_a_row_that_only_a_scan_reaches(
    tmp_path: Path, backend: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def get(view: Any, key: bytes) -> Any:
        return None if key == b"key-1400" else sound_get(view, key)

    async with node_on(tmp_path, backend) as node:
        await node.propose_many(PUTS)
        view = application_of(node).storage_engine.view()
        view.close()
    sound_get = type(view).get
    monkeypatch.setattr(type(view), "get", get)

    async with node_on(tmp_path, backend):
        await scrubbed()

    assert "key-1400' is damaged or lost" in caplog.text
    # A start that is slower than the scrub rebuilds the state, and may seal the new one.
    assert not (tmp_path / "state-1" / "SEAL").exists()
