"""On a disk that is really full, a node waits for room, and goes on without a rebuild."""

from __future__ import annotations

import pytest
from support.full_disks import expect_to_go_on


@pytest.mark.slow
def test_a_node_goes_on_once_the_disk_has_room(tmp_path):
    expect_to_go_on(tmp_path, ["lmdb", "sqlite", "search"])
