"""The helpers for plugins, and that the bundled plugins need nothing private beside them."""

import ast
import re
import signal
import subprocess
import sys
import types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dengine_sm.plugin_support import LogMigration, RetryPolicy, signal_at_parent_death

ROOT = Path(__file__).parents[1]
FORWARDERS = {"dengine_sm_nats/counting.py", "dengine_sm_nats/_old_board.py"}
"""They serve deprecated names whose code has moved into the core; the plugin never loads them."""


def names_in(source):
    """Yield the dotted names that code imports, reaches as attributes, or gives as text."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (one.name for one in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{one.name}" for one in node.names)
        elif isinstance(node, ast.Attribute):
            yield ast.unparse(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def uses_private_core(source):
    return any(re.match(r"dengine_sm([.:]\w+)*[.:]_(?!_)", name) for name in names_in(source))


def test_no_plugin_or_example_imports_what_is_private_in_the_core():
    paths = [*ROOT.glob("plugins/*/src/**/*.py"), *ROOT.glob("examples/**/*.py")]

    found = {
        f"{path.parent.name}/{path.name}" for path in paths if uses_private_core(path.read_text())
    }

    assert found == FORWARDERS


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import dengine_sm._base.codec", True),
        ("from dengine_sm.log._retry import RetryPolicy", True),
        ("def f():\n    from dengine_sm.log import _records", True),
        ("from dengine_sm.kv import (Engine,\n_hidden as hidden)", True),
        ("dengine_sm._base.codec.encode(1)", True),
        ("import_module('dengine_sm.files:_hidden')", True),
        ("from dengine_sm import __version__", False),
        ("from dengine_sm.plugin_support import old_names", False),
        ("from dengine_sm_nats._store import NatsStore", False),
    ],
)
def test_a_private_import_is_noticed(source, expected):
    assert uses_private_core(source) == expected


@pytest.fixture
def example(monkeypatch):
    """Run the example of the API reference as the module `mine`."""
    [code] = re.findall(r"```python\n(.*?)```", (ROOT / "docs/api/plugins.md").read_text(), re.S)
    monkeypatch.setitem(sys.modules, "mine", module := types.ModuleType("mine"))
    exec(code, vars(module))
    return module


def test_an_old_name_gives_its_target_and_warns_its_user(example):
    with pytest.warns(DeprecationWarning, match="mine.Options is deprecated; use My") as caught:
        assert example.Options is example.MyOptions

    assert caught[0].filename == __file__


def test_a_retired_option_sets_its_replacement(example):
    with pytest.warns(DeprecationWarning, match="cache_kb is deprecated; use cache_bytes"):
        assert example.MyOptions(cache_kb=2).cache_bytes == 2048


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux sends the signal")
def test_a_child_ends_with_the_thread_that_started_it():
    with ThreadPoolExecutor(1) as thread:
        end = signal_at_parent_death(signal.SIGTERM)
        child = thread.submit(subprocess.Popen, ["sleep", "100"], preexec_fn=end).result()

    with child:
        assert child.wait() == -signal.SIGTERM


async def test_a_migration_refuses_steps_that_it_cannot_take(tmp_path):
    migration = LogMigration(None, RetryPolicy(1), None, tmp_path / "work")

    with pytest.raises(RuntimeError, match="without the machine of a node"):
        await migration.convert(None, [], 0)
    with pytest.raises(RuntimeError, match="call convert first"):
        await migration.publish(1)
