"""A setting that was given differs from an omitted one, however the configuration was made."""

import copy
import json
import pickle
import socket
from datetime import timedelta
from itertools import combinations
from pathlib import Path

import attrs
import pytest
from support.cli import cli

from dengine_sm import ConfigError, Machine, NodeBuilder, NodeConfig, command, connect, load_config
from dengine_sm._base.reporting import log_once
from dengine_sm.cli import _run
from dengine_sm.config import (
    HistorySection,
    LogSection,
    NodeSection,
    ServerSection,
    StateMachineSection,
    config_to_toml,
)
from dengine_sm.log._retention import history_in
from dengine_sm.log._stored_retention import StoredRetention
from dengine_sm.plugins._locations.log_urls import located
from dengine_sm.server import NodeServer

URL = "postgresql://db.invalid/shop"
"""No test connects to it."""
LISTEN = "127.0.0.1:9081"
MONTH = HistorySection(max_age_s="30d")
KEPT = 30 * 86400, 0
ENDED = 0, 0


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))


def from_file(text):
    Path("node.toml").write_text(text)
    return load_config("node.toml", environ={})


def from_variable(name, text):
    return load_config(environ={f"DENGINE_SM__{name}": text})


def with_each_section(change):
    def changed(config):
        return NodeConfig(*map(change, attrs.astuple(config, recurse=False)))

    return changed


def pickled(value, protocol=None):
    return pickle.loads(pickle.dumps(value, protocol))


def as_json(config):
    return json.loads(json.dumps(attrs.asdict(config), default=str))


def with_other_settings(config):
    return attrs.evolve(
        config,
        node=attrs.evolve(config.node, run_tasks=False),
        state_machine=attrs.evolve(config.state_machine, forget_options=()),
        server=attrs.evolve(config.server, max_request_bytes=4096),
        history=attrs.evolve(config.history, max_bytes=config.history.max_bytes),
    )


COPIES = {
    "the original": lambda config: config,
    "evolve": attrs.evolve,
    "evolve of the sections": with_each_section(attrs.evolve),
    "asdict": with_each_section(lambda section: type(section)(**attrs.asdict(section))),
    "copy": with_each_section(copy.copy),
    "deepcopy": copy.deepcopy,
    "a file": lambda config: from_file(config_to_toml(config)),
    "asdict as overrides": lambda config: load_config(environ={}, overrides=as_json(config)),
    "pickle": pickled,
    "pickle 0": lambda config: pickled(config, 0),
    "evolve of a pickle": lambda config: with_each_section(attrs.evolve)(pickled(config)),
}


def copies_of(config):
    return {how: copied(config) for how, copied in COPIES.items()} | {
        "other settings": with_other_settings(config)
    }


def assert_of_each_copy(config, observe, expected):
    observed = {how: observe(copied) for how, copied in copies_of(config).items()}

    assert observed == dict.fromkeys(observed, expected)


def cases(**makers):
    return [pytest.param(*case, id=name) for name, case in makers.items()]


# The retention


def of_history(*limits, **named_limits):
    return NodeConfig(history=HistorySection(*limits, **named_limits))


def evolved_history(section, **limits):
    return NodeConfig(history=attrs.evolve(section, **limits))


RETENTIONS = cases(
    omitted=(NodeConfig, KEPT),
    empty_section=(of_history, KEPT),
    keyword=(lambda: of_history(max_age_s=0), ENDED),
    positional=(lambda: of_history(0), ENDED),
    duration=(lambda: of_history("0s"), ENDED),
    timedelta=(lambda: of_history(timedelta(0)), ENDED),
    size=(lambda: of_history(max_bytes="0MB"), ENDED),
    two_keywords=(lambda: of_history(max_age_s=0, max_bytes=0), KEPT),
    two_positional=(lambda: of_history(0, 0), KEPT),
    copied_age=(lambda: of_history(max_age_s=HistorySection().max_age_s), KEPT),
    copied_size=(lambda: of_history(max_bytes=HistorySection().max_bytes), KEPT),
    size_as_float=(lambda: of_history(max_bytes=0.0), KEPT),
    other_age=(lambda: of_history("1d", 0), (86400, 0)),
    other_size=(lambda: of_history(max_bytes=5), (0, 5)),
    evolved_to_a_limit=(lambda: evolved_history(HistorySection(), max_bytes=5), (0, 5)),
    evolved_from_the_end=(lambda: evolved_history(HistorySection(0), max_bytes=5), (0, 5)),
    evolved_from_nothing_to_0=(lambda: evolved_history(HistorySection(), max_age_s=0), KEPT),
    evolved_from_a_month_to_0=(lambda: evolved_history(MONTH, max_age_s=0), KEPT),
    evolved_config=(lambda: attrs.evolve(of_history("1d"), history=HistorySection(0)), ENDED),
    empty_table=(lambda: from_file("[history]"), KEPT),
    file=(lambda: from_file("history.max_age_s = 0"), ENDED),
    file_with_float=(lambda: from_file("history.max_age_s = 0.0"), ENDED),
    file_with_size=(lambda: from_file("history.max_bytes = 0"), ENDED),
    file_with_both=(lambda: from_file("history = {max_age_s = 0, max_bytes = 0}"), KEPT),
    config_show=(lambda: from_file(cli("config", "show").stdout), KEPT),
    variable=(lambda: from_variable("HISTORY__MAX_AGE_S", "0"), ENDED),
    variable_with_size=(lambda: from_variable("HISTORY__MAX_BYTES", "0"), ENDED),
    override=(lambda: load_config(overrides={"history.max_age_s": 0}), ENDED),
)


def with_a_stored_month(config):
    Path("data").mkdir(exist_ok=True)
    StoredRetention(Path("data")).write(MONTH)
    return attrs.evolve(config, node=NodeSection(data_dir="data"), server=ServerSection(False))


def stored_limits():
    return StoredRetention(Path("data")).read().limits


@pytest.mark.parametrize(("make", "expected"), RETENTIONS)
async def test_a_start_ends_a_stored_retention_only_if_it_is_asked_to(make, expected):
    config = make()

    async with NodeBuilder(with_a_stored_month(config)).build():
        pass

    assert expected == stored_limits()
    assert_of_each_copy(config, history_in, history_in(config))


@pytest.mark.parametrize(
    ("configured", "keywords", "variables", "expected"),
    [
        (HistorySection(), {}, {}, KEPT),
        (HistorySection(0, 0), {}, {}, KEPT),
        (HistorySection(0), {}, {}, ENDED),
        (HistorySection(), {"history": HistorySection()}, {}, ENDED),
        (HistorySection(), {"history": HistorySection(0)}, {}, ENDED),
        (HistorySection(0), {"history": HistorySection("1d")}, {}, (86400, 0)),
        (HistorySection(), {}, {"HISTORY__MAX_AGE_S": "0"}, ENDED),
        (HistorySection(), {}, {"NODE__RUN_TASKS": "false"}, KEPT),
        (HistorySection(0, 0), {}, {"HISTORY__MAX_AGE_S": "1d"}, KEPT),
        (HistorySection(0, 10**9), {}, {"HISTORY__MAX_AGE_S": "1d"}, (0, 10**9)),
        (HistorySection(max_bytes=10**9), {}, {"HISTORY__MAX_AGE_S": "1d"}, (0, 10**9)),
    ],
)
def test_connect_ends_a_stored_retention_only_if_it_is_asked_to(
    monkeypatch, configured, keywords, variables, expected
):
    config = with_a_stored_month(pickled(NodeConfig(history=configured)))
    for name, text in variables.items():
        monkeypatch.setenv(f"DENGINE_SM__{name}", text)

    with connect(Counter, config, **keywords) as counter, counter.serve():
        counter.execute(Counter.add)

    assert expected == stored_limits()


# The directory and the name beside a URL


def of_node(*settings, **named_settings):
    return NodeConfig(NodeSection(*settings, **named_settings))


def evolved_node(section, **settings):
    return NodeConfig(attrs.evolve(section, **settings))


def beside_a_url(config):
    """Return the name of the node, and that of its directory unless that is a cache."""
    node = located(attrs.evolve(config, log=LogSection(url=URL))).node
    is_cache = node.data_dir.is_relative_to(Path("cache").absolute())
    return node.name, None if is_cache else str(node.data_dir)


NODES = cases(
    omitted=(NodeConfig, ("db1", None)),
    name=(lambda: of_node(name="node-1"), ("node-1", None)),
    directory=(lambda: of_node(data_dir=Path("dengine-data")), ("db1", "dengine-data")),
    positional=(lambda: of_node("node-1", "dengine-data"), ("node-1", "dengine-data")),
    others=(lambda: of_node("a", "b"), ("a", "b")),
    evolved_name=(lambda: evolved_node(NodeSection(), name="node-1"), ("node-1", None)),
    evolved_back=(lambda: evolved_node(NodeSection("a"), name="node-1"), ("node-1", None)),
    evolved_directory=(
        lambda: evolved_node(NodeSection(), data_dir=Path("dengine-data")),
        ("db1", "dengine-data"),
    ),
    file=(lambda: from_file('node.data_dir = "dengine-data"'), ("db1", "dengine-data")),
    variable=(lambda: from_variable("NODE__NAME", "node-1"), ("node-1", None)),
    other_variable=(lambda: from_variable("NODE__RUN_TASKS", "false"), ("db1", None)),
)


@pytest.mark.parametrize(("make", "expected"), NODES)
def test_a_url_replaces_only_an_omitted_name_and_directory(monkeypatch, make, expected):
    pytest.importorskip("dengine_sm_postgres")
    monkeypatch.setattr(socket, "gethostname", lambda: "db1")

    assert_of_each_copy(make(), beside_a_url, expected)


# The backend


def of_backend(*settings, **named_settings):
    return NodeConfig(state_machine=StateMachineSection(*settings, **named_settings))


def evolved_backend(section, **settings):
    return NodeConfig(state_machine=attrs.evolve(section, **settings))


def accepts_another_backend(config):
    try:
        connect(Counter, config, backend="sqlite")
    except ConfigError as exc:
        assert "but the configuration has 'file'" in str(exc)
        return False
    return True


BACKENDS = cases(
    omitted=(NodeConfig, True),
    keyword=(lambda: of_backend(backend="file"), False),
    positional=(lambda: of_backend("file"), False),
    evolved=(lambda: evolved_backend(StateMachineSection(), backend="file"), False),
    file=(lambda: from_file('state_machine.backend = "file"'), False),
    variable=(lambda: from_variable("STATE_MACHINE__BACKEND", "file"), False),
    respelled_log=(lambda: NodeBuilder(NodeConfig(log=LogSection("Embedded")))._config, True),
)


@pytest.mark.parametrize(("make", "expected"), BACKENDS)
def test_connect_replaces_only_an_omitted_backend(make, expected):
    pytest.importorskip("dengine_sm_sqlite")

    assert_of_each_copy(make(), accepts_another_backend, expected)


# The address


def of_server(*settings, **named_settings):
    return NodeConfig(server=ServerSection(*settings, **named_settings))


def evolved_server(section, **settings):
    return NodeConfig(server=attrs.evolve(section, **settings))


def address_of_unstarted_server(config):
    return NodeServer(NodeBuilder(config).build()).address


ADDRESSES = cases(
    omitted=(NodeConfig, "127.0.0.1:0"),
    another_setting=(lambda: of_server(True), "127.0.0.1:0"),
    keyword=(lambda: of_server(listen=LISTEN), LISTEN),
    positional=(lambda: of_server(True, LISTEN), LISTEN),
    evolved=(lambda: evolved_server(ServerSection(), listen=LISTEN), LISTEN),
    file=(lambda: from_file(f'server.listen = "{LISTEN}"'), LISTEN),
    variable=(lambda: from_variable("SERVER__LISTEN", LISTEN), LISTEN),
)


@pytest.mark.parametrize(("make", "expected"), ADDRESSES)
def test_a_server_takes_a_free_port_only_if_the_address_is_omitted(make, expected):
    assert_of_each_copy(make(), address_of_unstarted_server, expected)


# Equality


@pytest.mark.parametrize(
    "kind", [RETENTIONS, NODES, BACKENDS, ADDRESSES], ids=["history", "node", "backend", "server"]
)
def test_configurations_that_behave_differently_differ_and_so_does_their_repr(kind):
    configs = [(make(), behaviour) for make, behaviour in (case.values for case in kind)]

    for (one, its_behaviour), (other, others_behaviour) in combinations(configs, 2):
        if its_behaviour != others_behaviour:
            assert one != other
            assert repr(one) != repr(other)


@pytest.mark.parametrize(("make", "_behaviour"), [*RETENTIONS, *NODES, *BACKENDS, *ADDRESSES])
def test_a_copy_is_equal(make, _behaviour):
    config = make()

    assert [how for how, copied in COPIES.items() if copied(config) != config] == []


def test_sections_with_one_effect_are_equal_however_they_were_made():
    assert NodeSection("a") == attrs.evolve(NodeSection("node-1"), name="a")
    assert NodeSection(run_tasks=True) == NodeSection()
    assert {MONTH} == {HistorySection("30d", 0), attrs.evolve(HistorySection(0), max_age_s="30d")}
    assert HistorySection(0) == HistorySection(max_bytes="0MB") != HistorySection()


def test_zeros_that_keep_a_retention_log_a_warning_and_so_differ_from_no_limits(caplog):
    with_zeros = with_a_stored_month(of_history(max_age_s=0.0))
    log_once.warn_once.cache_clear()

    connect(Counter, with_zeros)

    assert "in Python, write HistorySection(max_age_s=0), with the integer 0" in caplog.text
    assert with_zeros != with_a_stored_month(NodeConfig())


def test_a_directory_where_no_data_is_created_differs_from_its_plain_path():
    Path("etc").mkdir()
    Path("etc/node.toml").write_text('node.data_dir = "data"')

    assert load_config("etc/node.toml") != of_node(data_dir="data")
    assert load_config("etc/node.toml", overrides={"node.data_dir": "data"}) == of_node(
        data_dir="data"
    )


# The command line


@pytest.fixture
def config_of_run(monkeypatch):
    """Return a function that gives the configuration with which `dengine-sm run` would serve."""
    configs = []

    async def serve(_target, config, *_):
        configs.append(config)

    def config_of_run(*flags):
        cli("run", "--target", "data", *flags)
        return configs.pop()

    monkeypatch.setattr(_run, "_serve", serve)
    monkeypatch.setattr(_run, "set_up_logging", lambda *_: None)
    monkeypatch.setattr(_run.sys, "setswitchinterval", lambda _: None)
    return config_of_run


def test_a_flag_with_the_default_value_is_given(monkeypatch, config_of_run):
    pytest.importorskip("dengine_sm_postgres")
    pytest.importorskip("dengine_sm_sqlite")
    monkeypatch.setattr(socket, "gethostname", lambda: "db1")

    plain = config_of_run()
    flagged = config_of_run("--name", "node-1", "--listen", LISTEN, "--backend", "file")

    assert [beside_a_url(config)[0] for config in (plain, flagged)] == ["db1", "node-1"]
    assert [*map(address_of_unstarted_server, (plain, flagged))] == ["127.0.0.1:0", LISTEN]
    assert [*map(accepts_another_backend, (plain, flagged))] == [True, False]
    assert [*map(history_in, (plain, flagged))] == [None, None]
