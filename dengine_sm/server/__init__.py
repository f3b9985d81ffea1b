"""The server of a node."""

from typing import TYPE_CHECKING

from dengine_sm._base.lazy import import_on_use

if TYPE_CHECKING:
    from dengine_sm.server._access import Access
    from dengine_sm.server._server import NodeServer

__all__ = ["Access", "NodeServer"]

import_on_use(__name__, "server._access", "server._server")
