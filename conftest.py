"""Setup for all tests: of the core, the plugins and the examples."""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import hypothesis
import pytest

# Shells start background jobs with SIGINT ignored, and child processes inherit that. Tests that
# send Ctrl-C to a program need the default.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Hypothesis parses all modules of an editable install for constants, which takes seconds, and
# caches them below the working directory. Many tests run it in a process with a new directory.
os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", str(Path(__file__).with_name(".hypothesis")))
# No test is timed: the machine may be busy.
hypothesis.settings.register_profile(
    "untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("untimed")

_MISSING_BACKENDS = [name for name in ("lmdb", "rocksdb") if not find_spec(f"dengine_sm_{name}")]
collect_ignore = [f"plugins/dengine-sm-{name}" for name in _MISSING_BACKENDS]


def pytest_configure(config: pytest.Config) -> None:
    """Ignore what dependencies say about themselves on some Pythons."""
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    # Without a wheel, as on free-threaded Python, a dependency of the NATS plugin says it is slow.
    config.addinivalue_line("filterwarnings", "ignore:As the c extension couldn't be imported")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip the tests that name a backend whose binding does not suit this Python."""
    for name in _MISSING_BACKENDS:
        if name in item.name:
            pytest.skip(f"needs dengine-sm-{name}")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Move the kit's long checks to the slow tier; a test class cannot mark what it inherits."""
    if item.name in ("test_clause[nodes]", "test_a_restored_node_equals_its_twin"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave the exhaustive tests to longer runs."""
    # `dengine-sm conformance` loads this file in a clone too, where `support` is not on the path.
    if os.environ.get("DENGINE_SM_EFFORT", "1") == "1":
        left_out = [one for one in items if one.get_closest_marker("exhaustive")]
        items[:] = [one for one in items if not one.get_closest_marker("exhaustive")]
        config.hook.pytest_deselected(items=left_out)


def pytest_collection_finish() -> None:
    """Keep the modules and the tests out of garbage collections; each full one took 0.2 s."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)  # at the default, collections take a tenth of the start of a node


@pytest.fixture(autouse=True, scope="module")
def _short_collections() -> Iterator[None]:
    """Keep out what a module leaves, such as its classes, or a collection soon takes a second."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _own_log_level() -> Iterator[None]:
    """Undo the level that a command has set in this process, or later tests capture more."""
    level = (logger := logging.getLogger("dengine_sm")).level
    yield
    logger.setLevel(level)


@pytest.fixture(autouse=True, scope="session")
def _private_caches(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the caches of URLs out of the user's home directory."""
    os.environ["DENGINE_SM_CACHE_DIR"] = str(tmp_path_factory.mktemp("caches"))


class _SysWithout:
    """Stands for `sys`, but lists fewer modules."""

    def __init__(self, hidden: set[str]) -> None:
        self._hidden = hidden

    def __getattr__(self, name: str) -> object:
        return getattr(sys, name)

    @property
    def modules(self) -> dict[str, object]:
        return {name: one for name, one in sys.modules.copy().items() if name not in self._hidden}


@pytest.fixture(autouse=True, scope="module")
def _without_other_tests(request: pytest.FixtureRequest) -> Iterator[None]:
    """Count no other test module as code of this module's application.

    A connection or node hashes the file of each loaded module, and pytest loads hundreds of them.
    """
    tests = {name for name in [*sys.modules] if name.rpartition(".")[2].startswith("test_")}
    with pytest.MonkeyPatch.context() as patch:
        hidden = tests - {request.module.__name__}
        patch.setattr("dengine_sm._base.module_digests.sys", _SysWithout(hidden))
        yield
