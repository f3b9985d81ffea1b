"""Clients of a node or a cluster."""

from typing import TYPE_CHECKING

from dengine_sm._base.lazy import import_on_use

if TYPE_CHECKING:
    from dengine_sm.client._client import Client
    from dengine_sm.client.blocking import BlockingClient, BlockingSession

__all__ = ["BlockingClient", "BlockingSession", "Client"]

import_on_use(__name__, "client._client", "client.blocking")
