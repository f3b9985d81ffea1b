"""Setup for all tests: of the core, the plugins and the examples."""

from __future__ import annotations

import gc
import logging
import os
import re
import signal
import sys
import sysconfig
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from itertools import filterfalse
from pathlib import Path
from types import ModuleType, SimpleNamespace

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

_SITE_PACKAGES = sysconfig.get_path("purelib")
_ENVIRONMENT_PATHS = {*filter(os.path.isabs, sys.path)}
_MISSING_BACKENDS = [name for name in ("lmdb", "rocksdb") if not find_spec(f"dengine_sm_{name}")]
collect_ignore = [f"plugins/dengine-sm-{name}" for name in _MISSING_BACKENDS]


def pytest_configure(config: pytest.Config) -> None:
    """Add a marker, and ignore what dependencies say about themselves on some Pythons."""
    config.addinivalue_line("markers", "full_exit: its processes finalize all objects at exit")
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    # Without a wheel, as on free-threaded Python, a dependency of the NATS plugin says it is slow.
    config.addinivalue_line("filterwarnings", "ignore:As the c extension couldn't be imported")
    # protobuf's JSON parser decodes both alphabets of Base64 as URL-safe; Python 3.15 warns of it.
    config.addinivalue_line("filterwarnings", "ignore:invalid character .* in URL-safe Base64")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip the tests that name a backend whose binding does not suit this Python."""
    for name in _MISSING_BACKENDS:
        if name in item.name:
            pytest.skip(f"needs dengine-sm-{name}")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    """Let the processes of a slow test exit quickly; see tests/quick_exit.pth."""
    is_quick = item.get_closest_marker("slow") and not item.get_closest_marker("full_exit")
    os.environ["QUICK_EXIT_IN_TESTS"] = "1" if is_quick else ""


@pytest.hookimpl(tryfirst=True)
def pytest_collection() -> None:
    """Collect garbage rarely while the test modules load, because nearly all objects stay."""
    gc.set_threshold(200_000)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the kit's long checks, and a class's `repeats`; a class cannot mark what it inherits."""
    if item.name in ("test_clause[nodes]", "test_a_restored_node_equals_its_twin"):
        item.add_marker(pytest.mark.slow)
    repeats = getattr(getattr(item, "cls", None), "repeats", None)
    if repeats and re.search(repeats, item.name):
        item.add_marker(pytest.mark.exhaustive)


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


@pytest.fixture(autouse=True)
def _own_signals() -> Iterator[None]:
    """Undo that `cluster up` has ignored signals in this process; later children inherit that."""
    numbers = signal.SIGTERM, signal.SIGINT, signal.SIGHUP
    handlers = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in handlers.items():
        if signal.getsignal(number) is signal.SIG_IGN and handler not in (signal.SIG_IGN, None):
            signal.signal(number, handler)


@pytest.fixture(autouse=True, scope="session")
def _private_caches(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the caches of URLs out of the user's home directory."""
    os.environ["DENGINE_SM_CACHE_DIR"] = str(tmp_path_factory.mktemp("caches"))


@pytest.fixture(autouse=True, scope="module")
def _own_caches(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Give each module new caches, as a host refuses a new server on an earlier server's port."""
    os.environ["DENGINE_SM_CACHE_DIR"] = str(tmp_path_factory.mktemp("caches"))


@pytest.fixture(autouse=True, scope="session")
def _shared_directory(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Name the directory that all workers of this run share, for the code of earlier releases."""
    own = tmp_path_factory.getbasetemp()
    os.environ["SHARED_BY_TESTS"] = str(own.parent if hasattr(pytestconfig, "workerinput") else own)


@pytest.fixture
def virtual_time() -> Iterator[ModuleType]:
    """Let the clock jump whenever an async test and its nodes all wait; there are no sockets.

    Name it in `usefixtures`, so that it precedes the event loop. Its value is `simulation.world`,
    whose `Event` and `sleep` take the place of the real ones in a machine or a task.
    """
    with import_module("support.virtual_time").simulated() as world:
        yield world


class _Sys(SimpleNamespace):
    """Stands for `sys`, except for the attributes that it is given."""

    def __getattr__(self, name: str) -> object:
        return getattr(sys, name)


@pytest.fixture(autouse=True, scope="module")
def _without_other_tests(request: pytest.FixtureRequest) -> Iterator[None]:
    """Count no other test module as code of this module's application, and skip the libraries.

    Each new machine class and connection looks at all loaded modules, and hashes those that are no
    libraries. pytest loads thousands of libraries' modules, and hundreds of test modules.
    """
    loaded = sys.modules.copy()
    tests = {name for name in loaded if name.rpartition(".")[2].startswith("test_")}
    tests.discard(request.module.__name__)
    unlisted = tests | {name for name in loaded if name.partition(".")[0] in _libraries()}

    def copy() -> dict[str, object]:
        modules = sys.modules.copy()
        return {name: modules[name] for name in filterfalse(unlisted.__contains__, modules)}

    def get(name: str) -> object:
        return None if name in tests else sys.modules.get(name)

    with pytest.MonkeyPatch.context() as patch:
        modules = SimpleNamespace(copy=copy, get=get)
        patch.setattr("dengine_sm._base.module_digests.sys", _Sys(modules=modules))
        yield


@cache
def _libraries() -> set[str]:
    """Return the top-level names of the standard library and of others' installed packages."""
    installed = (one for one in os.listdir(_SITE_PACKAGES) if not one.startswith("dengine_sm"))
    return {*sys.stdlib_module_names, *installed}


class _SysWithAddedPaths(_Sys):
    @property
    def path(self) -> list[str]:
        return [one for one in sys.path if one not in _ENVIRONMENT_PATHS]


@pytest.fixture(autouse=True, scope="session")
def _unchanging_environment() -> Iterator[None]:
    """Spare each search for a plugin its look at whether a package of this environment changed.

    The tests install their plugins into other directories, which the loader still watches.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dengine_sm._base.installation.sys", _SysWithAddedPaths())
        yield
