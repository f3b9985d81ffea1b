from __future__ import annotations

import mmap
import random
from contextlib import closing, suppress
from pathlib import Path

import pytest
from dengine_sm_lmdb import LMDBEngine

from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.errors import ConfigError, CorruptionError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node import Node, NodeBuilder


def test_a_file_that_was_cut_is_refused(tmp_path: Path) -> None:
    engine = LMDBEngine(tmp_path)
    engine.open()
    engine.write({b"%d" % i: bytes(1000) for i in range(100)})
    engine.close()
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes()[:-4096])

    with pytest.raises(CorruptionError, match="was cut"):
        engine.open()


def test_a_damaged_page_is_refused_or_does_no_harm(tmp_path: Path) -> None:
    engine, file = LMDBEngine(tmp_path), tmp_path / "data.mdb"
    rows = {b"%d" % i: bytes(100) for i in range(100)}
    engine.open()
    for _ in range(3):  # so that there are free pages
        engine.write(rows)
    engine.close()
    sound, rng = file.read_bytes(), random.Random(1)
    longer = dict.fromkeys(rows, bytes(150))

    for page in range(2 * mmap.PAGESIZE, len(sound), mmap.PAGESIZE):  # behind the two roots
        # The last one is a flag that makes the next write lose rows.
        for at, damage in [(0, bytes(4096)), (16, rng.randbytes(4080)), (11, b"\x40")]:
            file.write_bytes(sound[: page + at] + damage + sound[page + at + len(damage) :])
            with suppress(CorruptionError):
                engine.open()
                with closing(engine):
                    engine.write(longer)
                    with closing(engine.view()) as view:
                        assert list(view.scan(b"", None)) == sorted(longer.items())


async def test_a_key_that_is_too_long_is_named(tmp_path: Path) -> None:
    def node_on(backend: str) -> Node:
        section = StateMachineSection(backend)
        config = NodeConfig(node=NodeSection(data_dir=tmp_path), state_machine=section)
        return NodeBuilder(config).build()

    for has_snapshot in (False, True):
        async with node_on("file") as node:
            await node.propose(encode_command(Put(b"k" * 600 + b"ey", b"1")))
            if has_snapshot:
                await node.take_snapshot()
        with pytest.raises(ConfigError, match=r"at most 500 bytes, and .* ends with b'k+ey'"):
            await node_on("lmdb").start()
