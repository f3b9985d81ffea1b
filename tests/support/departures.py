"""Spares a test the seconds for which a shared log lists a stopped node as a member."""

import pytest

from dengine_sm.log._membership import Membership
from dengine_sm.log._store_client import StoreClient


@pytest.fixture
def prompt_departures(monkeypatch):
    """Let the nodes of this process expire when they stop; each snapshot would wait for that.

    Not for a test of how nodes deal with one that is gone.
    """
    join, members, clients = Membership.join, StoreClient.members, {}

    async def noting_join(membership):
        beating = await join(membership)
        clients[membership._client.metadata.node] = membership._client
        return beating

    async def running_members(client):
        stopped = {name for name, one in clients.copy().items() if not one.is_open}
        stopped.discard(client.metadata.node)
        return [one for one in await members(client) if one.name not in stopped]

    monkeypatch.setattr(Membership, "join", noting_join)
    monkeypatch.setattr(StoreClient, "members", running_members)
