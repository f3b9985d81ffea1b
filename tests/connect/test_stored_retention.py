"""The two files in which a directory remembers how much history it keeps."""

import math

import pytest

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._connect.target import resolve
from dengine_sm.config import HistorySection
from dengine_sm.errors import StorageError
from dengine_sm.log._stored_retention import StoredRetention

MINUTE = HistorySection(max_age_s=60)
HOUR = HistorySection(max_age_s=3600)


@pytest.fixture
def directory(tmp_path):
    return resolve(tmp_path)


def test_a_retention_is_stored_in_a_private_folder(directory):
    assert directory.stored_history() == HistorySection()
    assert not StoredRetention(directory.path).exists()

    directory.store_history(HOUR)
    directory.store_history(MINUTE)

    assert directory.stored_history() == MINUTE
    assert StoredRetention(directory.path).exists()
    assert directory.socket.parent.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("name", ["history", "retention"])
def test_an_unreadable_file_keeps_all_history(directory, name):
    directory.store_history(MINUTE)

    directory.socket.with_name(name).write_bytes(b"damaged")

    assert directory.stored_history().max_age_s == math.inf


@pytest.mark.parametrize(("wanted", "is_warned"), [(MINUTE, False), (HOUR, True)])
def test_a_failed_write_is_reported_unless_the_retention_is_stored_anyway(
    directory, monkeypatch, caplog, wanted, is_warned
):
    def fail(path, data):
        raise StorageError("the disk is full")

    directory.store_history(MINUTE)
    monkeypatch.setattr("dengine_sm.log._stored_retention.write_file", fail)

    directory.store_history(wanted)

    assert directory.stored_history() == MINUTE
    assert ("stays as it was: the disk is full" in caplog.text) is is_warned


@pytest.mark.parametrize(
    ("section", "is_stored", "asked", "is_warned"),
    [
        ("", True, None, False),
        ("max_age_s = 0", True, HistorySection(), False),
        ("max_age_s = 0\nmax_bytes = 0", True, None, True),
        ("max_age_s = 0\nmax_bytes = 0", False, None, False),
        ("max_age_s = 3600", True, HOUR, False),
    ],
)
def test_two_limits_of_zero_keep_the_stored_retention(
    directory, caplog, section, is_stored, asked, is_warned
):
    warn_once.cache_clear()
    if is_stored:
        directory.store_history(MINUTE)
    path = directory.path / "node.toml"
    path.write_text(f'[node]\ndata_dir = "{directory.path}"\n[history]\n{section}\n')

    assert resolve(path).history == asked
    assert ("two limits of 0" in caplog.text) is is_warned
