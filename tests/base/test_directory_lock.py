"""The lock of a data directory, when taking it fails half-way."""

import errno
from pathlib import Path

import pytest

from dengine_sm import StorageError
from dengine_sm.files import DirectoryLock


@pytest.mark.parametrize(
    ("fault", "raised"),
    [
        (OSError(errno.ESTALE, "Stale file handle"), StorageError),
        (KeyboardInterrupt(), KeyboardInterrupt),
    ],
)
def test_a_failed_attempt_leaves_the_directory_unlocked(tmp_path, monkeypatch, fault, raised):
    real_stat = Path.stat

    def stat(path, **options):
        if path == tmp_path:
            raise fault
        return real_stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", stat)
        with pytest.raises(raised):
            DirectoryLock(tmp_path).acquire()

    second = DirectoryLock(tmp_path)
    with second.held():
        assert not second.is_replaced()
