"""Clients of a node or a cluster."""

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from dengine_sm.client._client import Client
    from dengine_sm.client.blocking import BlockingClient, BlockingSession

__all__ = ["BlockingClient", "BlockingSession", "Client"]

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept any name
    __getattr__, __dir__, _ = lazy_loader.attach(
        __name__,
        submodules=["blocking", "coordination", "watch"],
        submod_attrs={"_client": ["Client"], "blocking": ["BlockingClient", "BlockingSession"]},
    )
