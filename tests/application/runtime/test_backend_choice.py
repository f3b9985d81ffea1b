"""Which backend stores a `Machine`."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import new_class
from typing import Any

import pytest
from support.applications import (
    Inventory,
    application_of,
    config_of,
)
from support.cli import cli_async

from dengine_sm import (
    CommandFailed,
    Machine,
    Node,
    NodeBuilder,
)
from dengine_sm.application import Application
from dengine_sm.errors import (
    ConfigError,
    PluginError,
)
from dengine_sm.node._state.data_directory import stored_by

pytestmark = pytest.mark.one_python

ENGINES = {"sqlite": "SQLiteEngine", "lmdb": "LMDBEngine", "rocksdb": "RocksDBEngine"}
SHOP = "support.applications:Inventory"


@pytest.fixture(autouse=True)
def shop_plugin(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install `Inventory` as the backend "shop"."""
    info = tmp_path_factory.mktemp("site") / "toy_shop-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: toy_shop\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[dengine_sm]\nshop = {SHOP}\n")
    monkeypatch.syspath_prepend(str(info.parent))


def configured(machine: Any, data_dir: Path, **section: Any) -> Node:
    chosen = NodeBuilder(config_of(data_dir, **section))
    return (chosen.state_machine(machine) if machine else chosen).build()


@pytest.mark.parametrize(
    ("machine", "section", "name", "engine"),
    [
        *((Inventory, {"backend": one}, f"Inventory on {one}", ENGINES[one]) for one in ENGINES),
        (Inventory, {}, "Inventory", "MemoryEngine"),
        (Inventory, {"backend": "machine"}, "Inventory", "MemoryEngine"),
        (Inventory, {"backend": "shop"}, "Inventory", "MemoryEngine"),
        (Inventory, {"storage": "lmdb"}, "Inventory on lmdb", "LMDBEngine"),
        (Inventory, {"backend": "shop", "storage": "lmdb"}, "Inventory on lmdb", "LMDBEngine"),
        (None, {"backend": "shop"}, "shop", "MemoryEngine"),
        (None, {"backend": "shop", "storage": "sqlite"}, "shop on sqlite", "SQLiteEngine"),
        ("shop", {"backend": "sqlite"}, "shop on sqlite", "SQLiteEngine"),
    ],
)
async def test_the_configured_backend_stores_a_machine(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    machine: Any,
    section: Any,
    name: str,
    engine: str,
) -> None:
    async with configured(machine, tmp_path, **section) as node:
        await node.execute(Inventory.add, "chair")
        observed = node.status().backend, type(application_of(node).storage_engine).__name__

    assert (name, engine) == observed
    assert "has no effect" not in caplog.text


@pytest.mark.parametrize(
    ("machine", "section", "error", "message"),
    [
        (Inventory, {"backend": "no-such"}, PluginError, "'no-such'"),
        (None, {"backend": "shop", "storage": "no-such"}, PluginError, "'no-such'"),
        (Inventory, {"backend": "sqlite", "options": {"colour": 1}}, ConfigError, "colour"),
        (Inventory, {"backend": "sqlite", "storage": "lmdb"}, ConfigError, "expected one storage"),
        (None, {"backend": "sqlite", "storage": "lmdb"}, ConfigError, "'sqlite' is no Machine"),
        (Inventory, {"storage": "shop"}, ConfigError, "'shop' has no storage engine"),
    ],
)
def test_a_wrong_choice_is_refused_before_anything_is_opened(
    tmp_path: Path, machine: Any, section: Any, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        configured(machine, tmp_path, **section)

    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize(
    ("machine", "section"),
    [(Inventory, {}), (Inventory, {"backend": "sqlite"}), (None, {"backend": "shop"})],
)
async def test_the_limits_of_the_backend_hold(tmp_path: Path, machine: Any, section: Any) -> None:
    options = {"max_key_bytes": 8, "max_value_bytes": 4}
    async with configured(machine, tmp_path, **section, options=options) as node:
        with pytest.raises(CommandFailed, match=r"takes 9 bytes, .state_machine.options. allows 8"):
            await node.execute(Inventory.add, "armchair")
        with pytest.raises(CommandFailed, match="allows 4"):
            await node.execute(Inventory.add, "chair", 10**6)

        assert await node.execute(Inventory.add, "chair") == 1


async def test_a_backend_beside_an_instance_only_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    instance = Application(Inventory, tmp_path / "own")

    async with configured(instance, tmp_path / "node", backend="no-such") as node:
        assert await node.execute(Inventory.add, "chair") == 1

    assert "[state_machine] has no effect: the program has chosen Application" in caplog.text


def test_the_entry_point_of_another_class_only_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    configured(new_class("Other", (Machine,)), tmp_path, backend="shop")

    assert "backend 'shop' has no effect: the program has chosen Other" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("by_entry_point", [False, True])
async def test_offline_commands_keep_the_stored_backend(
    tmp_path: Path, by_entry_point: bool
) -> None:
    data_dir, machine = tmp_path / "node", "shop" if by_entry_point else Inventory
    async with configured(machine, data_dir, backend="sqlite") as node:
        await node.execute(Inventory.add, "chair")
        name = node.status().backend
    options = ["--target", str(data_dir), *([] if by_entry_point else ["--machine", SHOP])]

    for words in (["backup", str(tmp_path / "backup.tar")], ["recover", "--from", "state"]):
        await cli_async(*words, *options)
        assert stored_by(data_dir) == name or words[0] == "recover"
        if words[0] == "backup":
            shutil.rmtree(data_dir / "log")
            shutil.rmtree(data_dir / "snapshots")

    async with configured(machine, data_dir, backend="sqlite") as node:
        assert await node.execute(Inventory.add, "chair") == 2
