"""The server of a node."""

from dengine_sm.server._access import Access
from dengine_sm.server._server import NodeServer

__all__ = ["Access", "NodeServer"]
