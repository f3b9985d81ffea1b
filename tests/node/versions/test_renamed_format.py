"""A state on disk is not opened under a format of another name, unless the code lists it."""

import pytest
from support.wallets import node_of, total, wallet

from dengine_sm import ConfigError, Survives


@pytest.mark.parametrize(
    "way_out", [{"snapshot_format": "wallet/1"}, {"readable_formats": ["wallet/1"]}]
)
async def test_the_same_class_is_refused_until_it_claims_the_format(tmp_path, way_out):
    async with node_of(wallet(1, Survives.KILL), tmp_path) as node:
        await node.propose(b"5000")

    renamed = {"snapshot_format": "purse/1"}
    with pytest.raises(ConfigError, match=r"readable_formats = \('wallet/1',\)"):
        async with node_of(wallet(1, Survives.KILL, **renamed), tmp_path):
            pass

    async with node_of(wallet(1, Survives.KILL, **renamed | way_out), tmp_path) as node:
        assert await total(node) == 5000
