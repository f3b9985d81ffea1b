"""Clients of a node or a cluster."""

from dengine_sm.client._client import Client
from dengine_sm.client.blocking import BlockingClient, BlockingSession

__all__ = ["BlockingClient", "BlockingSession", "Client"]
