"""On a disk that is really full, a node waits for room, and goes on without a rebuild."""

from __future__ import annotations

import pytest
from support.full_disks import expect_to_go_on, run_on_small_disk
from support.nodes import ENGINES
from support.variants import usually


@pytest.mark.slow
def test_a_node_goes_on_once_the_disk_has_room(tmp_path):
    installed = [one for one in ("lmdb", "sqlite") if one in ENGINES]

    expect_to_go_on(tmp_path, [*installed, "search"])


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually([*ENGINES, "custom"], "file", "sqlite", "custom"))
def test_a_snapshot_without_room_loses_nothing_and_names_the_room(tmp_path, backend):
    run_on_small_disk("support.snapshots_without_room", tmp_path, backend)
