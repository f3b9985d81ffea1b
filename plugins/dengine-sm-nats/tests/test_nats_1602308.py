"""A log that release 1602308 stored on NATS opens whole, also on a node that has no files.

`tests/releases/data/write_1602308.py` of the core wrote the archive.
"""

import shutil
from pathlib import Path

import pytest
from nats_machinery import Servers
from releases.data.read_1602308 import SHARED_CASES, assert_whole, unpack

from dengine_sm.config import LogSection

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "is_new_node"), [*((one, False) for one in SHARED_CASES), (SHARED_CASES[-1], True)]
)
async def test_a_log_of_1602308_opens_whole(case, is_new_node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(Path(__file__).with_name("releases") / "1602308.tar.xz", case)
    if is_new_node:
        shutil.rmtree("data")

    with Servers(tmp_path, 1) as servers:
        await assert_whole(case, LogSection("nats", servers.options()), goes_on=is_new_node)
