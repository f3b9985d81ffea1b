"""Accidents with a data directory: the node rebuilds, or refuses and tells the way out."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support import victim
from support.nodes import BACKENDS, node_on

from dengine_sm.errors import DataLossError
from dengine_sm.node._state.data_directory import DataDirectory

Damage = Callable[[Path], object]


@pytest.fixture(scope="module", params=BACKENDS)
def killed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> tuple[str, Path, dict[int, int]]:
    """Return backend and directory of a node that was killed after purging, and its answers."""
    backend: str = request.param
    directory = tmp_path_factory.mktemp(backend)
    command = [sys.executable, victim.__file__, str(directory), backend]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        first = process.stdout.readline()
        assert json.loads(first)
        lines = []
        while len(lines) < 500 or (directory / "log" / f"{1:020}.log").exists():
            lines.append(process.stdout.readline())
        process.kill()
        lines += process.stdout.readlines()
    answers = {}
    for line in lines:
        chain, link = map(int, line.split())
        answers[chain] = link
    return backend, directory, answers


def files_of(directory: Path, pattern: str) -> list[Path]:
    """Return files with content, the newest first; a state in memory has none."""
    files = [path for path in directory.glob(pattern) if path.is_file() and path.stat().st_size]
    assert files or "state" in pattern
    return sorted(files, reverse=True)


def flip(path: Path) -> None:
    """Flip a bit in every 500th byte."""
    data = bytearray(path.read_bytes())
    for at in range(250, len(data), 500):
        data[at] ^= 16
    path.write_bytes(data)


def cut(path: Path) -> None:
    content = path.read_bytes().rstrip(b"\0")
    path.write_bytes(content[: len(content) // 2])


def each(pattern: str, damage: Callable[[Path], object], *, newest: bool = False) -> Damage:
    def apply(directory: Path) -> None:
        for path in files_of(directory, pattern)[: 1 if newest else None]:
            damage(path)

    return apply


def remove(pattern: str, *, newest: bool = False) -> Damage:
    def apply(directory: Path) -> None:
        for path in sorted(directory.glob(pattern), reverse=True)[: 1 if newest else None]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    return apply


def keep(*names: str) -> Damage:
    def apply(directory: Path) -> None:
        for path in directory.iterdir():
            if path.name not in names:
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    return apply


def rename(pattern: str) -> Damage:
    def apply(directory: Path) -> None:
        path = max(directory.glob(pattern))
        path.rename(path.with_name("copy of it"))

    return apply


def both(first: Damage, second: Damage) -> Damage:
    def apply(directory: Path) -> None:
        first(directory)
        second(directory)

    return apply


SNAPSHOT = "snapshots/0*"

CASES: dict[str, tuple[Damage, str]] = {
    "untouched": (lambda directory: None, "rebuilt"),
    "state deleted": (remove("state-*"), "rebuilt"),
    "state emptied": (each("state-*/*", Path.unlink), "rebuilt"),
    "state cut": (each("state-*/*", cut), "rebuilt"),
    "state flipped": (each("state-*/*", flip), "rebuilt"),
    "record deleted": (remove("STATE"), "rebuilt"),
    "record flipped": (each("STATE", flip), "rebuilt"),
    "newest snapshot cut": (each(f"{SNAPSHOT}/rows*", cut, newest=True), "rebuilt"),
    "newest snapshot flipped": (each(f"{SNAPSHOT}/rows*", flip, newest=True), "rebuilt"),
    "newest snapshot unnamed": (each(f"{SNAPSHOT}/SNAPSHOT", Path.unlink, newest=True), "rebuilt"),
    "newest snapshot deleted": (remove(SNAPSHOT, newest=True), "rebuilt"),
    "newest snapshot renamed": (rename(SNAPSHOT), "rebuilt"),
    "log emptied": (each("log/*.log", lambda path: path.write_bytes(b"")), "refused"),
    "log files deleted": (remove("log/*"), "refused"),
    "log deleted": (remove("log"), "refused"),
    "newest log file deleted": (remove("log/*.log", newest=True), "either"),
    "log cut": (each("log/*.log", cut, newest=True), "either"),
    "log flipped": (each("log/*.log", flip), "refused"),
    "only snapshots": (keep("snapshots"), "refused"),
    "only a renamed snapshot": (both(keep("snapshots"), rename(SNAPSHOT)), "refused"),
    "only a damaged snapshot": (both(keep("snapshots"), each(f"{SNAPSHOT}/*", flip)), "refused"),
    "only the state": (keep("state-1", "STATE"), "refused"),
    "only the log": (keep("log"), "refused"),
    "snapshots deleted": (remove(SNAPSHOT), "either"),
    "snapshots cut": (each(f"{SNAPSHOT}/rows*", cut), "either"),
}
"""What happened to the directory, and what becomes of it.

With `either`, only what was lost counts: the newest log file may have been empty, for instance.
"""


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
async def test_a_killed_node_is_rebuilt_or_refused(
    tmp_path: Path, killed: tuple[str, Path, dict[int, int]], case: str
) -> None:
    backend, original, answers = killed
    directory = shutil.copytree(original, tmp_path / "node")
    # As if this copy were the original.
    data = DataDirectory(directory)
    data.open(False)
    assert data.state is not None
    data.use_state(data.state, backend)
    data.close()
    damage, outcome = CASES[case]
    damage(directory)

    try:
        async with node_on(directory, backend) as node:
            found = {int(key): int(value) for key, value in (await node.scan()).entries}
    except DataLossError as exc:
        assert outcome != "rebuilt"
        assert "dengine-sm recover" in str(exc)
    else:
        assert outcome != "refused"
        for chain, link in answers.items():
            assert found[chain] in (link, link + 1)


@pytest.mark.parametrize("is_there", [False, True])
async def test_an_unmounted_volume_is_no_new_database(tmp_path: Path, is_there: bool) -> None:
    directory = tmp_path / "volume"
    if is_there:
        (directory / "lost+found").mkdir(parents=True)
    node = node_on(directory, require_data=True)

    with pytest.raises(DataLossError, match="is a volume not mounted"):
        await node.start()

    assert [path.name for path in directory.glob("*")] == ["lost+found"] * is_there
