"""The top level of the package is small, and its names show what the manual teaches."""

import importlib
import pkgutil

import pytest

import dengine_sm

pytestmark = pytest.mark.kernel

MOST_ENTRIES = 27
TAUGHT = [
    "application",
    "application.text",
    "application.values",
    "backup",
    "cli",
    "client",
    "client.blocking",
    "client.coordination",
    "client.watch",
    "config",
    "conformance",
    "conformance.workload",
    "contract",
    "entries",
    "errors",
    "files",
    "kv",
    "log.contract",
    "log.shared",
    "log.store",
    "node",
    "plugin_support",
    "plugins",
    "server",
    "snapshots",
    "storage.engine",
]


def top_level():
    return {module.name for module in pkgutil.iter_modules(dengine_sm.__path__)}


def test_the_top_level_has_few_modules_and_packages():
    assert len({"__init__", *top_level()}) <= MOST_ENTRIES


def test_a_name_has_no_underscore_exactly_if_the_manual_teaches_it():
    taught = {path.partition(".")[0] for path in TAUGHT}

    assert {name for name in top_level() if not name.startswith("_")} == taught


@pytest.mark.parametrize("path", TAUGHT)
def test_a_taught_path_imports(path):
    name = f"dengine_sm.{path}"

    assert importlib.import_module(name).__name__ == name
