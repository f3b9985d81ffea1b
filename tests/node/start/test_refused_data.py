"""The checks of `checks.py`: each refusal of a directory, and the nearest one that is accepted."""

from contextlib import nullcontext

import pytest
from node.watched_wallets import source_of, watched
from simulation.store import Servers, Store
from support.nodes import source_of as backend_of

from dengine_sm import LogId, Survives
from dengine_sm.errors import (
    ConfigError,
    DataLossError,
    StateDivergenceError,
    StorageError,
    UpgradeRequiredError,
)
from dengine_sm.files import write_file
from dengine_sm.log._abilities import LogAbilities
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._state.checks import check_directory, check_formats
from dengine_sm.node._state.data_directory import DataDirectory

CACHE = "cache-" + "0" * 20


def recorded(path, backend, format):
    path.mkdir(exist_ok=True)
    directory = DataDirectory(path)
    directory.expect(backend, format)
    return directory


def embedded(directory):
    return LogAbilities(FileLog(directory.log))


def shared(directory):
    return LogAbilities(SharedLog(directory.log, Store(Servers())))


def custom(format, survives=Survives.NOTHING, readable=(), name="wallet"):
    formats = {"snapshot_format": format, "readable_formats": readable}
    return source_of(watched(1, survives, has_key_value_commands=False, **formats), name)


def test_a_directory_of_this_release_needs_no_migration(tmp_path):
    directory = recorded(tmp_path, "wallet", "wallet/1")

    assert not check_directory(directory, custom("wallet/1"), embedded(directory))


def test_a_moved_directory_is_refused(tmp_path):
    directory = recorded(tmp_path, "wallet", "wallet/1")
    write_file(tmp_path / "MOVED", b"has moved")

    with pytest.raises(StorageError, match="has moved"):
        check_directory(directory, None, embedded(directory))


def test_a_diverged_directory_is_refused(tmp_path):
    directory = recorded(tmp_path, "wallet", "wallet/1")
    directory.note_divergence(StateDivergenceError("they differ", log_id=LogId(1, 1)))

    with pytest.raises(StateDivergenceError):
        check_directory(directory, None, embedded(directory))


def test_foreign_files_are_refused_only_where_the_log_would_be(tmp_path):
    directory = DataDirectory(tmp_path)
    (tmp_path / "notes").touch()

    assert not check_directory(directory, None, shared(directory))
    assert not check_directory(directory, None, LogAbilities(FileLog(tmp_path / "elsewhere")))
    with pytest.raises(DataLossError, match="not a data directory"):
        check_directory(directory, None, embedded(directory))


@pytest.mark.parametrize(
    ("name", "log", "is_refused"),
    [
        ("data", embedded, True),
        ("data", shared, True),
        (CACHE, embedded, True),
        (CACHE, shared, False),
    ],
)
def test_another_machines_data_is_refused_unless_it_is_a_cache(tmp_path, name, log, is_refused):
    directory = recorded(tmp_path / name, "purse", "purse/1")

    with pytest.raises(ConfigError, match="data of 'purse'") if is_refused else nullcontext():
        assert not check_directory(directory, custom("wallet/1"), log(directory))


def test_a_later_version_is_refused_even_in_a_cache(tmp_path):
    directory = recorded(tmp_path / CACHE, "wallet", "wallet/2")

    with pytest.raises(UpgradeRequiredError):
        check_directory(directory, custom("wallet/1"), shared(directory))


@pytest.mark.parametrize(
    ("backend", "format", "source"),
    [
        ("purse", "purse/1", custom("wallet/1", Survives.KILL)),
        ("wallet", "purse/1", custom("wallet/1")),
        ("memory", "kv/3", custom("kv/3")),
        ("shop.Shop on file", "machine Shop/2", custom("machine Shop/2")),
    ],
)
def test_the_data_of_another_kind_of_machine_is_refused(tmp_path, backend, format, source):
    recorded(tmp_path, backend, format)

    with pytest.raises(ConfigError, match="holds the data of"):
        check_formats(source, tmp_path)


@pytest.mark.parametrize(
    ("backend", "format", "source"),
    [
        ("wallet", "purse/1", custom("wallet/1", Survives.KILL)),
        ("purse", "purse/1", custom("wallet/1", readable=["purse/1"])),
        ("purse", "wallet/1", custom("wallet/2")),
        ("purse", "", custom("wallet/1")),
        ("renamed", "kv/3", custom("kv/3")),
        ("memory", "kv/3", custom("kv/3", name="memory")),
        ("memory", "kv/1", custom("kv/1")),
        ("file", "kv/3", backend_of("memory")),
    ],
)
def test_data_that_may_be_the_machines_own_is_accepted(tmp_path, backend, format, source):
    recorded(tmp_path, backend, format)

    check_formats(source, tmp_path)
