"""The seed of a run, and the command that repeats one of its checks."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence

import pytest


def seed_of(request: pytest.FixtureRequest) -> str | None:
    """Return the seed, if one was given."""
    option = request.config.getoption
    seed: str | None = option("--hypothesis-seed", None) or option("--conformance-seed")
    return seed


def reproduce(request: pytest.FixtureRequest, target: Sequence[str]) -> str:
    """Return a command that runs one check again.

    Args:
        request: of the check.
        target: the arguments of `dengine-sm conformance` that name a plugin; empty for own tests.
    """
    profile, seed = request.config.getoption("--conformance-profile"), seed_of(request)
    pytest_args = [f"--hypothesis-seed={seed}"] if seed else []
    if target:
        command = ["dengine-sm", "conformance", *target, f"--profile={profile}", "--"]
        return shlex.join([*command, "-k", request.node.name, *pytest_args])
    test = f"{os.path.relpath(request.path)}::{request.node.nodeid.partition('::')[2]}"
    return shlex.join(["pytest", test, f"--conformance-profile={profile}", *pytest_args])
