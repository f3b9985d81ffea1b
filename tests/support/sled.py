"""Builds examples/dengine-sm-sled, once for all workers of a run."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.effort import EFFORT

EXAMPLE = Path(__file__).parents[2] / "examples/dengine-sm-sled"
BUILD_TIMEOUT = pytest.mark.timeout(1200)
"""Any test that uses sled may have to wait for the compiler."""
_QUICK_BUILD = {"CARGO_PROFILE_RELEASE_OPT_LEVEL": "1", "CARGO_PROFILE_RELEASE_LTO": "off"}
"""A usual run spends more time on compiling sled than in it. A longer run builds it as users do."""


def cargo_environment() -> dict[str, str]:
    """Return variables that keep cargo's output out of the checkout."""
    target = Path(os.environ["SHARED_BY_TESTS"], "cargo")
    profile = _QUICK_BUILD if EFFORT == 1 else {}

    return {"CARGO_TARGET_DIR": str(target), "PYO3_PYTHON": sys.executable, **profile, **os.environ}


def _installed() -> Path:
    site = Path(os.environ["SHARED_BY_TESTS"], "sled")
    log = site.with_suffix(".log")
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", site, EXAMPLE]

    with log.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if not log.stat().st_size:  # a failed build is not repeated either
            subprocess.run(install, env=cargo_environment(), stdout=file, stderr=file)

    assert (site / "dengine_sm_sled").is_dir(), log.read_text()
    return site


@pytest.fixture
def sled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Install the backend `sled` for the processes that a test starts.

    The test's own process does not get it, because sled's threads would outlive the test.
    """
    if not shutil.which("cargo"):
        pytest.skip("needs cargo, to build examples/dengine-sm-sled")
    if "t" in sys.abiflags:
        pytest.skip("examples/dengine-sm-sled is built for a Python with the GIL")

    monkeypatch.setenv("PYTHONPATH", str(_installed()), prepend=os.pathsep)
