"""The keywords of `connect` are checked, and reach the configuration of the node."""

import math
import sys
import threading
from datetime import UTC, datetime

import attrs
import pytest
from support.sums import Sum
from support.toy_plugins import install
from support.urls import Counter
from support.urls import url as url

from dengine_sm import (
    AsyncConnection,
    ConfigError,
    Connection,
    DEngineError,
    Machine,
    NodeConfig,
    connect,
    connect_async,
)
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.config import (
    BackupSection,
    HistorySection,
    NodeSection,
    ServerSection,
    StateMachineSection,
)

ADDRESS = "127.0.0.1:1"
HISTORY = HistorySection(max_age_s=60)


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    warn_once.cache_clear()
    monkeypatch.chdir(tmp_path)
    return tmp_path / "data"


def configured(run_tasks=True, **sections):
    return NodeConfig(NodeSection(data_dir="data", run_tasks=run_tasks), **sections)


def settings_of(where="./data", machine=Counter, **options):
    return connect(machine, where, **options)._opener.settings


def directory_of(where="./data", **options):
    settings = settings_of(where, **options)
    return settings.service or settings.directory


@pytest.mark.parametrize(
    ("options", "refusal"),
    [
        ({"timeout_s": 0}, "timeout_s: expected a finite, positive number"),
        ({"timeout_s": threading.TIMEOUT_MAX}, "timeout_s: expected a finite"),
        ({"local_queries": 1}, "local_queries: expected True, False or None"),
        ({"local_queries": False, "readonly": True}, "local_queries: expected True or None"),
        ({"max_staleness_s": True}, "max_staleness_s: expected a finite"),
        ({"max_staleness_s": "1"}, "max_staleness_s: expected a finite"),
        ({"max_staleness_s": -1}, "max_staleness_s: expected a finite"),
        ({"max_staleness_s": math.inf}, "max_staleness_s: expected a finite"),
        ({"create": None}, "create: expected True or False"),
        ({"at": 1}, "at: expected readonly=True as well"),
        ({"at": "some day", "readonly": True}, "at: "),
        ({"history": 60}, "history: expected a HistorySection"),
        ({"history": HISTORY, "readonly": True}, "history: only for a directory"),
        ({"run_tasks": 0}, "run_tasks: expected True, False or None"),
        ({"run_tasks": True, "readonly": True}, "run_tasks: only for a directory or a URL"),
        ({"backend": 1}, "backend: expected the name of a backend"),
        ({"backend": "file", "readonly": True}, "backend: only for a directory or a URL"),
        ({"backup": True}, "backup: expected a directory, a URL or False"),
        ({"backup": ""}, "backup: expected a directory, a URL or False"),
        ({"backup": "./copy", "readonly": True}, "backup: only for a directory"),
        ({"token": "secret"}, "token: only for addresses"),
        ({"machine": Sum, "readonly": True}, "readonly: only for a Machine"),
        ({"machine": Sum, "at": 0}, "at: only for a Machine"),
        ({"machine": Sum, "backend": "file"}, "backend: only for a Machine"),
        ({"machine": Sum, "run_tasks": False}, "run_tasks: only for a Machine"),
    ],
)
def test_a_wrong_keyword_is_refused(options, refusal):
    with pytest.raises(ConfigError, match=f"^{refusal}"):
        settings_of(**options)


@pytest.mark.parametrize(
    "options",
    [
        {"readonly": True},
        {"local_queries": True},
        {"history": HISTORY},
        {"backup": False},
        {"backend": "file"},
        {"run_tasks": True},
    ],
)
def test_a_keyword_that_needs_a_directory_is_refused_for_servers(options):
    (name,) = options

    with pytest.raises(ConfigError, match=f"^{name}: .*a directory"):
        settings_of(ADDRESS, **options)


@pytest.mark.parametrize(
    ("sections", "options", "refusal"),
    [
        ({"history": HISTORY}, {"history": HISTORY}, "history: only for a directory, without"),
        ({"backup": BackupSection(target="./a")}, {"backup": "./b"}, "target already"),
        ({"backup": BackupSection(interval_s=2)}, {"backup": BackupSection()}, "section already"),
        ({"state_machine": StateMachineSection("sqlite")}, {"backend": "file"}, "has 'sqlite'"),
        (
            {"state_machine": StateMachineSection(storage="sqlite")},
            {"backend": "file"},
            "has 'sqlite'",
        ),
        ({"server": ServerSection(quota_bytes=1)}, {}, "server.quota_bytes"),
    ],
)
def test_a_configuration_that_does_not_fit_is_refused(sections, options, refusal):
    with pytest.raises(ConfigError, match=refusal):
        settings_of(configured(**sections), **options)


@pytest.mark.parametrize("machine", [dict, Machine, None])
def test_what_is_no_state_machine_is_refused(machine):
    with pytest.raises(TypeError, match="expected a subclass of Machine"):
        connect(machine, "./data")


@pytest.mark.parametrize("where", [None, [], [1], {ADDRESS}])
def test_what_is_no_location_is_refused(where):
    with pytest.raises(TypeError, match="expected a path, a URL, addresses or a NodeConfig"):
        connect(Counter, where)


def test_a_bare_name_is_a_directory_only_if_it_exists(data):
    with pytest.raises(ConfigError, match="could be a directory or an address"):
        connect(Counter, "data")

    data.mkdir()
    assert directory_of("data").path == data


def test_addresses_are_checked_at_once():
    assert settings_of([ADDRESS, ADDRESS], run_tasks=False).directory is None

    with pytest.raises(ConfigError):
        connect(Counter, [ADDRESS, "no port:"])


def test_each_function_returns_its_kind_of_connection():
    assert type(connect(Counter, "./data")) is Connection
    assert type(connect_async(Counter, "./data")) is AsyncConnection


def test_only_a_path_leaves_the_choice_of_the_storage_to_the_directory(data):
    directory = directory_of()

    assert directory.path == data
    assert not directory.is_configured
    assert not directory.config.server.enabled
    assert not directory.config.node.require_data
    assert directory_of(configured()).is_configured


@pytest.mark.parametrize(
    "where", ["./data", configured(state_machine=StateMachineSection("sqlite"))]
)
def test_backend_chooses_the_storage(where):
    directory = directory_of(where, backend="SQLite")

    assert directory.is_configured
    assert directory.config.state_machine == StateMachineSection("sqlite")


def test_backend_cannot_name_a_machine(tmp_path, monkeypatch):
    install(tmp_path, "counting", imports="from support.urls import Counter")
    points = tmp_path / "toy_counting-1.0.dist-info" / "entry_points.txt"
    points.write_text("[dengine_sm]\ncounting = toy_counting:Counter\n")
    monkeypatch.syspath_prepend(tmp_path)

    with pytest.raises(ConfigError, match="observed the Machine 'counting'"):
        settings_of(backend="counting")
    del sys.modules["toy_counting"]


def test_backend_may_repeat_the_configured_storage():
    section = StateMachineSection(storage="sqlite")

    directory = directory_of(configured(state_machine=section), backend="sqlite")

    assert directory.config.state_machine == section


def test_create_false_refuses_to_begin_without_data(data):
    refusing = connect(Counter, data, create=False)

    with pytest.raises(DEngineError, match="create=False"):
        refusing.serve()

    assert not data.exists()
    assert directory_of(create=False).config.node.require_data


def test_create_false_creates_no_shared_log_but_may_create_its_cache(url):
    config = directory_of(url, create=False).config

    assert not config.log.create
    assert not config.node.require_data


@pytest.mark.parametrize("is_configured", [False, True])
@pytest.mark.parametrize("is_given", [False, True])
def test_tasks_run_unless_the_keyword_or_the_configuration_says_no(caplog, is_configured, is_given):
    directory = directory_of(configured(run_tasks=is_configured), run_tasks=is_given)

    assert directory.config.node.run_tasks is (is_configured and is_given)
    assert ("has no effect" in caplog.text) is (is_given and not is_configured)


def test_the_target_of_a_backup_does_not_depend_on_a_later_working_directory(tmp_path):
    section = BackupSection(target="./copy", interval_s=2)
    target = str(tmp_path / "copy")

    assert directory_of(backup="./copy").config.backup == BackupSection(target=target)
    assert directory_of(backup=section).config.backup == attrs.evolve(section, target=target)
    assert directory_of(backup=False).config.backup == BackupSection(target=False)


def test_a_backup_can_only_be_read_and_keeps_its_place(tmp_path):
    (tmp_path / "copy" / "branches" / "00000001").mkdir(parents=True)

    with pytest.raises(ConfigError, match="is a backup, expected a data directory"):
        connect(Counter, "./copy")
    assert directory_of("./copy", readonly=True).read_backup.text == str(tmp_path / "copy")


def test_the_retention_comes_from_the_keyword_or_the_configuration():
    assert directory_of().history is None
    assert directory_of(history=HISTORY).history == HISTORY
    assert directory_of(configured(history=HISTORY)).history == HISTORY


def test_a_read_only_connection_shows_a_past_and_cannot_serve():
    settings = settings_of(readonly=True, at=datetime(2030, 1, 1, tzinfo=UTC))

    assert settings.directory.at is not None
    assert settings.service is None


def test_a_client_has_the_settings_of_the_service_only_while_it_serves():
    settings = settings_of(configured(history=HISTORY))
    client = settings.directory
    service = settings.service

    assert (client.is_served, client.history) == (False, None)
    assert (service.is_served, service.history) == (True, HISTORY)
    assert not client.config.server.enabled
    assert service.config.server.enabled
    assert not client.is_temporary


def test_a_client_on_a_url_has_a_temporary_node_of_its_own_that_creates_no_log(url):
    service = directory_of(url)
    client = settings_of(url).directory

    assert client.is_temporary
    assert not service.is_temporary
    assert not client.config.log.create
    assert client.path != service.path


def test_temporary_nodes_with_other_code_have_other_caches(url):
    machines = [Counter, Counter, Sum]

    first, same, other = (connect(cls, url)._opener._directory for cls in machines)

    assert first.path == same.path != other.path


def test_an_ignored_variable_is_named(monkeypatch, caplog):
    monkeypatch.setenv("DENGINE_SM__NODE__NAME", "other")

    connect(Counter, ADDRESS)

    assert "connect ignores DENGINE_SM__NODE__NAME: they configure a node" in caplog.text
