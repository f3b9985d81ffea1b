"""Clients of a node or a cluster."""

from dengine_sm.client.blocking import BlockingClient, BlockingSession
from dengine_sm.client.client import Client

__all__ = ["BlockingClient", "BlockingSession", "Client"]
