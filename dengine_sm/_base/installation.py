"""Finds the installed plugins, and builds the install commands that messages suggest.

The project is on no package index, where anyone could publish under its names. A command
therefore names the clone, wheel or git URL that the installer recorded (PEP 610).
"""

from __future__ import annotations

import functools
import json
import os
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from importlib.metadata import Distribution, EntryPoint, EntryPoints, distributions
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

_CORE = "dengine-sm"
_BUILT_IN = {
    "file": "dengine_sm.kv._builtin",
    "memory": "dengine_sm.kv._builtin",
    "embedded": "dengine_sm.plugins._builtin",
}
BUILT_IN_MODULES = frozenset(_BUILT_IN.values())
_UNREADABLE = OSError, TypeError, ValueError
"""What `importlib.metadata` raises for a file that is missing, is truncated or is not text."""


def bundled_plugins() -> tuple[str, ...]:
    """Return the short names of the plugins in this project's repository."""
    return ("etcd", "lmdb", "nats", "postgres", "rocksdb", "s3", "sqlite")


def missing_binding(plugin: str) -> str:
    """Say why a bundled plugin cannot be installed on this Python; empty if it can."""
    is_free_threaded = "t" in sys.abiflags
    if plugin != "rocksdb" or not (is_free_threaded or sys.version_info[:2] > (3, 14)):
        return ""

    version = "Python {}.{}".format(*sys.version_info)
    python = "free-threaded Python" if is_free_threaded else version
    return (
        f"RocksDB's binding had no wheel for {python} at this release, so choose another backend, "
        "such as 'sqlite', or use Python 3.11 to 3.14 with the GIL"
    )


def installed_entry_points(group: str) -> EntryPoints:
    """Return the entry points of a group; read them again only if an installation has changed.

    The result is cached, because reading parses a file of every installed distribution, and
    building a node asks four times. It always includes entry points for the built-in backends and
    log, which have no distribution.
    """
    return _entry_points(group, (*map(id, sys.meta_path), *_file_versions()))


@lru_cache(maxsize=1)
def _entry_points(group: str, _cache_key: object) -> EntryPoints:
    points = [EntryPoint(name, module, group) for name, module in _BUILT_IN.items()]
    seen = {"dengine_sm"}  # the core's own entry points are the built-in ones above
    for distribution, its_points in _by_precedence(group):
        if (name := _name_and_version(distribution)[0]) in seen:
            continue
        seen.add(name)
        for point in its_points:
            # A renamed distribution may still be installed under its old name.
            rivals = [earlier.value for earlier in points if earlier.name == point.name]
            if not (point.value in rivals or (rivals and _is_leftover(distribution))):
                points.append(point)

    return EntryPoints(points)


def _by_precedence(group: str) -> list[tuple[Distribution, EntryPoints]]:
    """Return each distribution that has entry points in a group, together with those points.

    If a distribution is installed twice, the copy that Python imports comes first. That is the
    first copy on `sys.path`. If one directory has the metadata of two versions, it is the newer
    version, because the directory has that version's modules.
    """
    pairs = [
        (distribution, (entry_points_of(distribution) or EntryPoints()).select(group=group))
        for distribution in distributions()
    ]
    directories = [metadata_path(distribution).parent for distribution, points in pairs if points]

    def rank(one: Distribution) -> tuple[bool, int, list[int]]:
        numbers = [-int(number) for number in re.findall("[0-9]+", _name_and_version(one)[1])]
        return _is_leftover(one), directories.index(metadata_path(one).parent), [*numbers, 1]

    return sorted((pair for pair in pairs if pair[1]), key=lambda pair: rank(pair[0]))


def _is_leftover(distribution: Distribution) -> bool:
    """Tell whether a distribution's metadata is only a remnant of an interrupted run of pip."""
    return metadata_path(distribution).name.startswith("~")


def entry_points_of(distribution: Distribution) -> EntryPoints | None:
    """Return the entry points of a distribution; None if their file is damaged."""
    with suppress(*_UNREADABLE):
        return distribution.entry_points
    return None


def metadata_path(distribution: Distribution) -> Path:
    """Return a distribution's `.dist-info` or `.egg-info` directory.

    This reads a private attribute, because `importlib` offers no public one.
    """
    return Path(str(getattr(distribution, "_path", "")))


def _name_and_version(distribution: Distribution) -> tuple[str, str]:
    """Return a normalized name and a version, preferably without parsing the metadata."""
    path = metadata_path(distribution)
    name, _, version = path.stem.partition("-")
    if path.suffix != ".dist-info" or not version or _is_leftover(distribution):
        name, _, version = distribution_label(distribution).partition(" ")
    return re.sub("[-_.]+", "_", name).lower(), version


@lru_cache(maxsize=32)  # each access parses the metadata, with the whole README
def distribution_label(distribution: Distribution) -> str:
    """Return a distribution's name and version for a message.

    If the metadata is damaged, they are taken from the name of the metadata's directory.
    """
    with suppress(*_UNREADABLE):
        fields = distribution.metadata
        if {"Name", "Version"} <= {*fields}:
            return f"{fields['Name']} {fields['Version']}"
    return metadata_path(distribution).stem.replace("-", " ", 1)


def _file_versions() -> Iterator[tuple[str, int, int]]:
    """Yield the path, modification time and size of the files that change when a plugin does.

    These are the entries of `sys.path`, and each `entry_points.txt` in them. While the result stays
    the same, the cached entry points are still valid.
    """
    for entry in sys.path:
        try:
            root = os.path.abspath(entry)
            stat = os.stat(root)
        except OSError:  # the entry does not exist
            continue
        yield root, stat.st_mtime_ns, stat.st_size

        for path in _entry_point_files(root, stat.st_mtime_ns):
            try:
                stat = os.stat(path)
            except OSError:  # most distributions have no entry points
                continue
            yield path, stat.st_mtime_ns, stat.st_size


@lru_cache(maxsize=64)
def _entry_point_files(root: str, _modified_ns: int) -> list[str]:
    """Return where each distribution in a directory would have its `entry_points.txt`.

    Like `importlib.metadata`, this lists a directory again only if its time has changed.
    """
    try:
        names = os.listdir(root)
    except OSError:  # the entry is an archive
        return []
    return [f"{root}/{name}/entry_points.txt" for name in names if name.endswith("-info")]


def install_command(*, plugin: str = "", extra: str = "") -> str:
    """Return a pip command that installs a plugin or an extra from the source of dengine-sm.

    Args:
        plugin: one of `bundled_plugins()`.
        extra: an extra of that plugin, or else of dengine-sm.
    """
    extras = f"[{extra}]" if extra else ""
    # The command for a plugin also names the core, or pip might look for the core on an index.
    wanted = {_CORE: "", f"{_CORE}-{plugin}": extras} if plugin else {_CORE: extras}
    origin = _origin()
    arguments = [
        word for requirement in wanted.items() for word in _arguments(origin, *requirement)
    ]
    return shlex.join(["pip", "install", *arguments])


def _origin() -> dict[str, Any]:
    records = (
        distribution.read_text("direct_url.json") for distribution in distributions(name=_CORE)
    )
    with suppress(*_UNREADABLE):
        return dict(json.loads(next(filter(None, records), "{}")))
    return {}


def _arguments(origin: dict[str, Any], name: str, extras: str) -> list[str]:
    """Return the arguments with which pip installs `name` from the same source as dengine-sm.

    `origin` is the content of dengine-sm's `direct_url.json`. If that gives no usable source, the
    result has the placeholder `/path/to/clone`.
    """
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


def target_packages() -> dict[str, str]:
    """Map the path of each package or module from `pip install --target` to its distribution.

    Only the file RECORD tells such packages from an author's own files, which may be in the same
    folder.
    """
    return _recorded_in(*sys.path)


def target_distribution(file: str) -> str:
    """Return the distribution of a file from `pip install --target`; empty for any other file."""
    if not (packages := target_packages()):
        return ""
    path = Path(os.path.abspath(file))
    return next(
        filter(None, (packages.get(str(ancestor)) for ancestor in (path, *path.parents))), ""
    )


@functools.cache
def _recorded_in(*folders: str) -> dict[str, str]:
    packages: dict[str, str] = {}
    for folder in (
        Path(os.path.abspath(entry)) for entry in folders if "-packages" not in str(entry)
    ):
        with suppress(OSError):
            for record in folder.glob("*.dist-info/RECORD"):
                names = {*re.findall(r"(?m)^\w[^/,\n]*", record.read_text("utf-8", "replace"))}
                packages |= {str(folder / name): record.parent.stem for name in names}
    return packages
