"""The helpers for plugins, and that the bundled plugins reach private names through one door."""

import ast
import re
import signal
import subprocess
import sys
import types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pkgutil import resolve_name

import attrs
import pytest
from support.public_api import public_objects

import dengine_sm
from dengine_sm import Backend, ConfigError
from dengine_sm.plugin_support import (
    LogMigration,
    Retired,
    RetryPolicy,
    retired,
    signal_at_parent_death,
)
from dengine_sm.plugins import LocalServers, structure_options

pytestmark = pytest.mark.kernel

ROOT = Path(__file__).parents[1]
DOOR = "dengine_sm._bundled"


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


def uses_private_core(source, *, door=None):
    """Tell whether code names anything private in the core, outside the package `door`."""
    names = [name for name in names_in(source) if ".".join(name.split(".")[:2]) != door]
    return any(re.match(r"dengine_sm([.:]\w+)*[.:]_(?!_)", name) for name in names)


@pytest.mark.parametrize(
    ("pattern", "door"),
    [("plugins/*/src/**/*.py", DOOR), ("examples/**/*.py", None)],
    ids=["plugins", "examples"],
)
def test_only_plugins_use_what_is_private_in_the_core_and_only_through_one_door(pattern, door):
    sources = {path.relative_to(ROOT): path.read_text() for path in ROOT.glob(pattern)}

    found = [path for path, source in sources.items() if uses_private_core(source, door=door)]

    assert sources
    assert found == []


def test_a_name_without_an_underscore_that_a_plugin_imports_is_public():
    without_a_page = dengine_sm.__version__, LocalServers
    public = {id(thing) for thing in (*public_objects(), *without_a_page)}
    imported = {
        f"{node.module}:{one.name}"
        for path in ROOT.glob("plugins/*/src/**/*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and re.match(r"dengine_sm($|\.[a-z])", node.module)
        for one in node.names
    }

    internal = {name for name in imported if id(resolve_name(name)) not in public}

    assert "dengine_sm.plugins:hookimpl" in imported
    assert internal == set()


@pytest.mark.parametrize(
    "module", ["dengine_sm_etcd.peers", "dengine_sm_nats.log", "dengine_sm_postgres._store"]
)
def test_the_door_loads_no_protobuf_until_a_log_on_etcd_is_created(module):
    pytest.importorskip(module)
    names = {"dengine_sm._rpc", "google.protobuf", "click"}
    code = f"import sys, {module}; print(sorted({names} & set(sys.modules)))"

    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "[]\n"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import dengine_sm._base.codec", True),
        ("from dengine_sm.log._retry import RetryPolicy", True),
        ("def f():\n    from dengine_sm.log import _records", True),
        ("from dengine_sm.kv import (Engine,\n_hidden as hidden)", True),
        ("dengine_sm._base.codec.encode(1)", True),
        ("import_module('dengine_sm.files:_hidden')", True),
        ("from dengine_sm._rpc import Channel", True),
        ("from dengine_sm._bundled.etcd import Channel", False),
        ("from dengine_sm import __version__", False),
        ("from dengine_sm.plugin_support import old_names", False),
        ("from dengine_sm_nats._store import NatsStore", False),
    ],
)
def test_a_private_import_is_noticed(source, expected):
    assert uses_private_core(source, door=DOOR) == expected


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


def test_a_retired_option_works_in_a_table_and_tells_the_operator(example, caplog):
    backend = Backend("mine", print, options=example.MyOptions)

    with pytest.warns(DeprecationWarning, match="cache_kb is deprecated; use cache_bytes"):
        options = structure_options(backend, {"cache_kb": 2})

    assert options.cache_bytes == 2048
    assert "cache_kb is deprecated" in caplog.text


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_retired_option_must_not_contradict_its_replacement(example):
    backend = Backend("mine", print, options=example.MyOptions)

    assert example.MyOptions(cache_kb=2, cache_bytes=2048).cache_bytes == 2048
    with pytest.raises(ValueError, match="contradicts cache_bytes; remove cache_kb"):
        example.MyOptions(cache_kb=2, cache_bytes=1)
    with pytest.raises(ConfigError, match="contradicts cache_bytes; remove cache_kb"):
        structure_options(backend, {"cache_kb": 2, "cache_bytes": 1})


def test_a_retired_attribute_gives_the_given_value_or_its_default(example):
    with pytest.warns(DeprecationWarning, match="cache_kb is deprecated"):
        given = example.MyOptions(cache_kb=2)

    with pytest.warns(DeprecationWarning, match="cache_kb is deprecated"):
        assert (given.cache_kb, example.MyOptions().cache_kb) == (2, 1024)


def test_a_dropped_option_says_why_and_may_refuse_a_value():
    def only_off(value):
        if value != "off":
            raise ValueError("expected 'off'")

    @retired(sync=Retired("off", "the log syncs", convert=only_off))
    @attrs.frozen
    class Options:
        size: int = 1

    with pytest.warns(DeprecationWarning, match="sync is deprecated and has no effect: the log"):
        assert Options(sync="off") == Options()
    with pytest.raises(ValueError, match="sync: expected 'off'"):
        Options(sync="on")


def test_a_name_that_a_module_never_had_is_still_missing(example):
    with pytest.raises(AttributeError, match="module 'mine' has no attribute 'Absent'"):
        _ = example.Absent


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
