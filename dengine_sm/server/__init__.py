"""The server of a node."""

from dengine_sm.server.access import Access
from dengine_sm.server.server import NodeServer

__all__ = ["Access", "NodeServer"]
