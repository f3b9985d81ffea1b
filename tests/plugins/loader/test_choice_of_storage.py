"""Which state machine, storage, options and log the loader gives a node for a configuration."""

import sys

import attrs
import pytest
from support.sums import Sum
from support.toy_plugins import install
from support.twenty_methods import Plain
from support.urls import Counter

from dengine_sm import ConfigError, NodeBuilder, NodeConfig, PluginError, Survives
from dengine_sm.config import LogSection, NodeSection, StateMachineSection
from dengine_sm.plugins._loader.load import checked_log, declared_survives, with_installed_names

STOCK = "from dengine_sm import Machine\nclass Stock(Machine):\n    count: int = 0\n"


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Installs the `Machine` `stock`, the storage `shelf`, and `plain`, which has no engine.

    It also installs the log `nothing`, which has no methods.
    """
    install(
        tmp_path,
        "nothing",
        imports="from dengine_sm import LogBackend",
        hook="dengine_sm_commit_logs",
        returned="LogBackend('nothing', lambda directory, options: object())",
    )
    install(tmp_path, "shelf")
    install(
        tmp_path, "plain", imports="from support.sums import Sum", returned="Backend('plain', Sum)"
    )
    install(tmp_path, "stock")
    (tmp_path / "toy_stock.py").write_text(STOCK)
    points = tmp_path / "toy_stock-1.0.dist-info" / "entry_points.txt"
    points.write_text("[dengine_sm]\nstock = toy_stock:Stock\n")
    monkeypatch.syspath_prepend(tmp_path)

    yield

    for name in ("toy_nothing", "toy_shelf", "toy_plain", "toy_stock"):
        sys.modules.pop(name, None)


def source_of(machine=None, **section):
    builder = NodeBuilder(NodeConfig(state_machine=StateMachineSection(**section)))
    return (builder if machine is None else builder.state_machine(machine)).source()


@pytest.mark.parametrize(
    ("section", "name", "plugins"),
    [
        ({}, "Counter", []),
        ({"backend": "memory"}, "Counter", []),
        ({"backend": "shelf"}, "Counter on shelf", ["shelf"]),
        ({"storage": "shelf"}, "Counter on shelf", ["shelf"]),
        ({"backend": "shelf", "storage": "SHELF"}, "Counter on shelf", ["shelf"]),
        ({"backend": "memory", "storage": "shelf"}, "Counter on shelf", ["shelf"]),
    ],
)
def test_either_setting_chooses_the_storage_of_a_machine(site, caplog, section, name, plugins):
    source = source_of(Counter, **section)

    assert source.name == name
    assert [plugin.name for plugin in source.plugins] == plugins
    assert not caplog.text


def test_a_machine_that_a_plugin_registers_runs_on_any_storage(site, caplog):
    source = source_of(backend="stock", storage="shelf")

    assert source.name == "stock on shelf"
    assert [plugin.name for plugin in source.plugins] == ["stock", "shelf"]
    assert not caplog.text


@pytest.mark.parametrize(
    ("machine", "section", "refusal"),
    [
        (Counter, {"backend": "shelf", "storage": "file"}, "expected one storage"),
        (Counter, {"backend": "plain"}, "'plain' has no storage engine"),
        (Counter, {"storage": "stock"}, "'stock' has no storage engine"),
        (None, {"backend": "plain", "storage": "shelf"}, "'plain' is no Machine"),
        (Counter, {"options": {"history_bytes": 1 << 20}}, "history_bytes: .* remove the option"),
    ],
)
def test_a_storage_that_cannot_hold_the_state_is_refused(site, machine, section, refusal):
    with pytest.raises(ConfigError, match=refusal):
        source_of(machine, **section)


@pytest.mark.parametrize(
    ("machine", "section"),
    [
        (Counter, {"backend": "stock"}),
        (Sum, {"backend": "shelf"}),
    ],
)
def test_a_setting_without_effect_gets_a_warning(site, caplog, machine, section):
    source_of(machine, **section)

    assert "has no effect" in caplog.text


def test_the_options_are_only_for_the_configured_backend():
    section = {"backend": "file", "options": {"no_such_option": 1}}

    assert source_of("memory", **section).name == "memory"
    with pytest.raises(ConfigError, match="no_such_option"):
        source_of("FILE", **section)


def test_an_instance_is_used_for_each_state_and_is_refilled(tmp_path):
    source = source_of(Plain(tmp_path))

    assert source.is_one_instance
    assert source.survives is Survives.NOTHING
    assert not source_of(Sum).is_one_instance


@pytest.mark.parametrize(
    ("declared", "survives"),
    [
        (Survives.KILL, Survives.KILL),
        (Survives.POWER_LOSS.value, Survives.POWER_LOSS),
        ("everything", Survives.NOTHING),
    ],
)
def test_a_state_survives_only_what_its_class_declares(declared, survives):
    assert declared_survives(type("Machine", (), {"survives": declared})) is survives


def test_the_options_are_only_for_the_configured_log(tmp_path):
    def config(engine):
        log = LogSection(engine=engine, options={"no_such_option": 1})
        return NodeConfig(NodeSection(data_dir=tmp_path), log=log)

    assert checked_log("embedded", config("other")).directory == tmp_path / "log"
    with pytest.raises(ConfigError, match="no_such_option"):
        checked_log("embedded", config("embedded"))


def test_a_plugin_whose_log_lacks_methods_is_refused(site):
    with pytest.raises(PluginError, match="'nothing' breaks the contract"):
        checked_log("nothing", NodeConfig())


@pytest.mark.parametrize(
    "misspelt",
    [
        {"state_machine": StateMachineSection("FILE", storage="memory")},
        {"state_machine": StateMachineSection("file", storage="Memory")},
        {"log": LogSection(engine="Embedded")},
    ],
)
def test_each_name_is_spelt_as_it_is_installed(misspelt):
    config = NodeConfig(state_machine=StateMachineSection("file", storage="memory"))

    assert with_installed_names(attrs.evolve(config, **misspelt)) == config
