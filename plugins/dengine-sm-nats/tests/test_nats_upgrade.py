"""A new version of an application, on three nodes that are killed one after the other."""

from __future__ import annotations

import asyncio
import json
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest
from nats_machinery import Servers

from dengine_sm.config import SnapshotSection, config_to_toml

_PROGRAM = Path(__file__).with_name("rolling_node.py")


async def start(config: Path, version: int, **pipes: Any) -> Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        _PROGRAM,
        config,
        str(version),
        stdin=PIPE,
        stdout=PIPE,
        limit=1 << 24,
        **pipes,
    )


@pytest.mark.slow
@pytest.mark.exhaustive  # `test_nats_applications.py` and `test_postgres_deploys.py` upgrade, too
async def test_a_rolling_upgrade_loses_and_changes_nothing(server: Servers, tmp_path: Path) -> None:
    configs = []
    for number in range(3):
        config = server.config(tmp_path, f"n{number}")
        config = attrs.evolve(config, snapshot=SnapshotSection(min_log_bytes=50_000))
        configs.append(tmp_path / f"n{number}.toml")
        configs[-1].write_text(config_to_toml(config))
    answers: list[tuple[str, int | str]] = []

    async def read(node: Process, is_last: Callable[[str, Any], bool]) -> Any:
        assert node.stdout is not None
        async for line in node.stdout:
            what, answer = json.loads(line)
            if what in ("quiet", "state"):
                return answer
            answers.append((what, answer))
            if is_last(what, answer):
                return answer
        return None

    def has_worked(key: str, _: Any) -> bool:
        return key.endswith("-0-50")

    def is_later(than: int, _: str, answer: Any) -> bool:
        return int(answer) > than

    def has_version_2(_: str, answer: Any) -> bool:
        return isinstance(answer, str)

    def enter(node: Process) -> None:
        assert node.stdin is not None
        node.stdin.write(b"\n")

    nodes = [await start(config, 1) for config in configs]
    for node in nodes:
        await read(node, has_worked)
    for number, config in enumerate(configs):
        nodes[number].kill()
        await read(nodes[number], lambda *_: False)
        await nodes[number].wait()
        nodes[number] = await start(config, 2)
        newest = int(await read(nodes[number], has_worked))
        for node in nodes:
            assert await read(node, partial(is_later, newest)), "a node has stopped"
    for node in nodes:
        await read(node, has_version_2)
    for _ in range(2):
        for node in nodes:
            enter(node)
        states = [await read(node, lambda *_: False) for node in nodes]
    assert [await node.wait() for node in nodes] == [0, 0, 0]

    total, first, tallies = states[0]
    assert states[1:] == states[:1] * 2
    assert {tally for _, tally in tallies} == {"I"}, "a command ran twice"
    assert len(tallies) == total
    assert {key for key, _ in answers} <= {key for key, _ in tallies}
    keys = [key for key, _ in tallies]
    for key, answer in answers:
        assert keys[int(answer) - 1] == key
        assert isinstance(answer, str) == (int(answer) >= first)

    old = await start(configs[0], 1, stderr=PIPE)
    _, errors = await old.communicate()
    assert b"the log needs version 2 of Ledger, this program has 1" in errors
