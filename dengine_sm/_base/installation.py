"""What is installed, and install commands for messages.

The project is on no package index, where anyone could publish under its names. A command
therefore names the clone, wheel or git URL that the installer recorded (PEP 610).
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from importlib.metadata import EntryPoints, distributions, entry_points
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

_CORE = "dengine-sm"


def bundled_plugins() -> tuple[str, ...]:
    """Return the short names of the plugins in this project's repository."""
    return ("etcd", "lmdb", "nats", "postgres", "rocksdb", "s3", "sqlite")


def installed_entry_points(group: str) -> EntryPoints:
    """Return the entry points of a group; read them again only if an installation has changed.

    Reading parses a file of every installed distribution, and building a node asks four times.
    """
    return _entry_points(group, (*map(id, sys.meta_path), *_file_versions()))


@lru_cache(maxsize=1)
def _entry_points(group: str, _cache_key: object) -> EntryPoints:
    return entry_points(group=group)


def _file_versions() -> Iterator[tuple[str, int, int]]:
    """Yield what changes when a distribution on `sys.path` is added, removed or edited."""
    for entry in sys.path:
        paths = []
        with suppress(OSError):  # an archive, or missing
            paths.append(root := os.path.abspath(entry))
            names = (name for name in os.listdir(root) if name.endswith("-info"))
            paths += (f"{root}/{name}/entry_points.txt" for name in names)
        for path in paths:
            with suppress(OSError):
                found = os.stat(path)
                yield path, found.st_mtime_ns, found.st_size


def install_command(*, plugin: str = "", extra: str = "") -> str:
    """Return a shell command that installs more from where dengine-sm came from.

    Args:
        plugin: one of `bundled_plugins()`, or `legacy`.
        extra: an extra of that plugin, or else of dengine-sm.
    """
    extras = f"[{extra}]" if extra else ""
    # A plugin comes with the core, or pip might look for the core on an index.
    wanted = {_CORE: "", f"{_CORE}-{plugin}": extras} if plugin else {_CORE: extras}
    origin = _origin()
    arguments = [word for one in wanted.items() for word in _arguments(origin, *one)]
    return shlex.join(["pip", "install", *arguments])


def _origin() -> dict[str, Any]:
    records = (one.read_text("direct_url.json") for one in distributions(name=_CORE))
    return dict(json.loads(next(filter(None, records), "{}")))


def _arguments(origin: dict[str, Any], name: str, extras: str) -> list[str]:
    """Return pip's arguments for one distribution; a placeholder if its source is unknown."""
    folder = "" if name == _CORE else f"plugins/{name}"
    url = origin.get("url", "")
    if vcs := origin.get("vcs_info"):
        # pip records URLs that it refuses in a requirement: without a host, or with a space.
        url = url.replace("file:///", "file://localhost/").replace(" ", "%20")
        fragment = f"#subdirectory={folder}" if folder else ""
        return [f"{name}{extras} @ {vcs['vcs']}+{url}@{vcs['commit_id']}{fragment}"]
    if url.startswith("file:"):
        path = Path(unquote(urlsplit(url).path))
        if (path / folder / "pyproject.toml").is_file():
            flags = ["-e"] if origin.get("dir_info", {}).get("editable") else []
            return [*flags, f"{path / folder}{extras}"]
        wheel = path.with_name(path.name.replace("dengine_sm", name.replace("-", "_"), 1))
        if wheel.suffix == ".whl" and wheel.is_file():
            return [f"{wheel}{extras}"]
    return [f"{Path('/path/to/clone', folder)}{extras}"]
