"""Runs nodes and `data/shop.py` as processes, of an earlier release or of this tree."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest
from dengine_sm_nats.cluster import spawn
from support.polling import until
from support.scratch import lasting_directory

from dengine_sm import __version__
from dengine_sm.config import NodeConfig, config_to_toml

SECOND_PREVIEW = "6286cdb"
RELEASE_0_14 = "63ffb0d"
RELEASE_0_15 = "8cc1c82"
"""These releases only write data for tests of stored formats, and run beside no other."""
LAST_RELEASE = "609a16b"
"""0.16.0, whose processes the tests of mixed releases run beside those of this tree."""
_ROOT = Path(__file__).parents[2]
_DATA = Path(__file__).with_name("data")
_PATIENCE_S = 120
_NEW_KEYS = (
    "storage = ",
    "quota_bytes = ",
    "run_tasks = ",
    "accept_replay_until = ",
    "allowed_hosts = ",
    "forget_options = ",
)


def _toml_for_any_release(config: NodeConfig) -> str:
    """Return a configuration without the settings that came later."""
    later = r'(?m)^(max_range_bytes = .*|url = ""|create = true)\n'
    return re.sub(later, "", config_to_toml(config).partition("[history]")[0])


@cache
def _unpacked(commit: str) -> Path:
    """All workers of a run share these files, so that they are compiled once."""
    parent = Path(os.environ.get("SHARED_BY_TESTS") or lasting_directory())
    if (directory := parent / f"source-{commit}").is_dir():
        return directory
    archive = ["git", "archive", commit, "dengine_sm", "plugins", "pyproject.toml"]
    try:
        tar = subprocess.run(archive, cwd=_ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs a git clone with the commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(tar)) as files:
        files.extractall(own := tempfile.mkdtemp(dir=parent), filter="data")
    _add_entry_points(Path(own))
    with suppress(OSError):  # another worker was first
        os.rename(own, directory)
    return directory


def _add_entry_points(source: Path) -> None:
    """Hide the installed core's entry points, whose modules an earlier release may not have."""
    project = source / "pyproject.toml"
    points = tomllib.loads(project.read_text())["project"]["entry-points"]["dengine_sm"]
    project.unlink()

    metadata = source / f"dengine_sm-{__version__}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: dengine-sm\nVersion: {__version__}\n")
    lines = [f"{name} = {module}\n" for name, module in points.items()]
    (metadata / "entry_points.txt").write_text("".join(["[dengine_sm]\n", *lines]))


class Release:
    """Starts programs with the packages of a source tree."""

    def __init__(self, source: Path = _ROOT) -> None:
        paths = [source, *source.glob("plugins/*/src"), _DATA]
        self.python = [
            "env",
            f"PYTHONPATH={os.pathsep.join(map(str, paths))}",
            sys.executable,
            "-P",
        ]

    @classmethod
    def from_history(cls, directory: Path, commit: str = SECOND_PREVIEW) -> Release:
        """Link a release into a directory; skip the test in a tree without it."""
        directory.mkdir(parents=True, exist_ok=True)
        for folder in _unpacked(commit).iterdir():
            if not (link := directory / folder.name).exists():
                link.symlink_to(folder)
        return cls(directory)

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run Python to its end."""
        command = [*self.python, *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, timeout=_PATIENCE_S)

    def shop(self, *arguments: object) -> object:
        """Return what `data/shop.py` prints."""
        finished = self.run("-m", "shop", *arguments)
        assert finished.returncode == 0, finished.stderr
        return json.loads(finished.stdout)

    def node(self, config: NodeConfig, *options: str) -> NodeProcess:
        """Start `dengine-sm run`."""
        file = config.node.data_dir.with_suffix(".toml")
        lines = _toml_for_any_release(config).splitlines(keepends=True)
        file.write_text("".join(line for line in lines if not line.startswith(_NEW_KEYS)))
        run = [*self.python, "-m", "dengine_sm.cli", "run", "--config", file, *options]
        return NodeProcess(run, file.with_suffix(".log"))


class NodeProcess:
    """A node that is killed when its context ends."""

    def __init__(self, command: list[str | Path], log: Path) -> None:
        log.unlink(missing_ok=True)
        self._process, self._log = spawn(command, log), log

    def __enter__(self) -> NodeProcess:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.kill()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        self._process.terminate()
        assert self._process.wait(_PATIENCE_S) == 0, self._log.read_text()

    def wait_ready(self) -> None:
        until(lambda: self._process.poll() is not None or "ready: " in self._log.read_text())
        assert "ready: " in (output := self._log.read_text()), output


def unpacked(tmp_path, commit):
    """Return an earlier release from a directory that tests share, so that it is compiled once."""
    return Release.from_history(tmp_path.with_name(f"release-{commit}"), commit)
