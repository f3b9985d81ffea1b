"""Damages files in every way, in all places or in a sample of them."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from support.effort import EFFORT

T = TypeVar("T")

SEED = int(os.environ.get("DENGINE_SM_SEED", 0))
"""Fixed, so that every run tests the same cases; set the variable to try others."""

Tree = dict[str, bytes]
"""Files by name, relative to a directory."""


def read_tree(directory: Path) -> Tree:
    """Return all files; of the zeros that some end with, a hundred are enough."""
    tree = {}
    for path in sorted(directory.rglob("*")):
        if path.is_file() and path.name != "LOCK":
            data = path.read_bytes()
            tree[str(path.relative_to(directory))] = data[: len(data.rstrip(b"\0")) + 100]
    return tree


def lay_out(directory: Path, wanted: Tree) -> None:
    """Make the directory hold just these files."""
    for path in directory.rglob("*"):
        if path.is_file() and str(path.relative_to(directory)) not in wanted:
            path.unlink()
    for name, content in wanted.items():
        path = directory / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def damages(tree: Tree, count: int) -> Iterator[tuple[str, Tree]]:
    """Yield what was done to one file, and the files then.

    Args:
        tree: sound files.
        count: how many flips and cuts, of all that there are; see `sampled`. Every file is also
            emptied, deleted and renamed.
    """
    for file in tree:
        rest = {name: content for name, content in tree.items() if name != file}
        yield f"{file} emptied", {**rest, file: b""}
        yield f"{file} deleted", rest
        yield f"{file} renamed", {**rest, f"{file}.bak": tree[file]}
    places = [(file, at, how) for file in tree for at in range(len(tree[file])) for how in _FLAWS]
    for file, at, how in sampled(places, count):
        yield f"{file} {how} at {at}", {**tree, file: _FLAWS[how](tree[file], at)}


_FLAWS: dict[str, Callable[[bytes, int], bytes]] = {
    "cut": lambda data, at: data[:at],
    "bit 0 flipped": lambda data, at: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :],
    "bit 7 flipped": lambda data, at: data[:at] + bytes([data[at] ^ 128]) + data[at + 1 :],
}


def sampled(cases: Sequence[T], count: int) -> Sequence[T]:
    """Return `count` of the cases, or more with `DENGINE_SM_EFFORT`; print the seed."""
    count *= EFFORT
    if count >= len(cases):
        return cases
    print(f"DENGINE_SM_SEED={SEED}: {count} of {len(cases)} cases")
    return random.Random(SEED).sample(cases, count)
