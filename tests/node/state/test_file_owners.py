"""When `hand_to_owner` gives a file away; the owners are scripted, so any user can run this."""

import os
from pathlib import Path

import pytest

from dengine_sm.node._state.data_directory import hand_to_owner

ROOT = 0
SERVICE = 1234


def owned_by(user, status):
    return os.stat_result((*status[:4], user, user, *status[6:]))


@pytest.mark.parametrize(
    ("user", "owner", "is_handed"),
    [(ROOT, SERVICE, True), (SERVICE, SERVICE, False), (ROOT, ROOT, False)],
)
def test_only_root_gives_files_away_and_only_to_another_user(
    tmp_path, monkeypatch, user, owner, is_handed
):
    (tmp_path / "STATE").touch()
    changes = []

    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: user)
        patch.setattr(os, "lchown", lambda *change: changes.append(change))
        patch.setattr(Path, "stat", lambda path, **_: owned_by(owner, os.stat(path)))
        patch.setattr(Path, "lstat", lambda path: owned_by(ROOT, os.lstat(path)))

        hand_to_owner(tmp_path)

    assert changes == ([(tmp_path / "STATE", owner, owner)] if is_handed else [])
