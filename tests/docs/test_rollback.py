"""The rollback of a custom state machine, as its guide and its error teach it."""

import re
import sys
from pathlib import Path
from types import ModuleType

import pytest
from support.wallets import crash, node_of

from dengine_sm import UpgradeRequiredError

GUIDES = Path(__file__).parents[2] / "docs/plugins"


@pytest.fixture
def guide(monkeypatch):
    """Return a module with the classes of both guides; their scripts are not run."""
    module = ModuleType("wallet")
    monkeypatch.setitem(sys.modules, "wallet", module)
    for name, count in ("write-a-state-machine.md", 1), ("change-a-state-machine.md", None):
        blocks = re.findall(r"```python\n(.*?)```", (GUIDES / name).read_text(), re.S)
        for block in blocks[:count]:
            exec(block.partition("\nwith ")[0], vars(module))
    return module


@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_third_release_keeps_every_answer(guide, tmp_path, is_killed):
    for release in guide.Wallet, guide.LimitedWallet:
        async with node_of(release, tmp_path) as node:
            await node.propose_many([b"5000", b"3"])
            if is_killed:
                await crash(node)

    with pytest.raises(UpgradeRequiredError, match="release the code of 'wallet/1' as 'wallet/3'"):
        await node_of(guide.Wallet, tmp_path).start()

    async with node_of(guide.RestoredWallet, tmp_path) as node:
        assert (await node.propose(b"4000")).value == b"9006"
