"""The server of a node."""

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from dengine_sm.server._access import Access
    from dengine_sm.server._server import NodeServer

__all__ = ["Access", "NodeServer"]

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept any name
    __getattr__, __dir__, _ = lazy_loader.attach(
        __name__, submod_attrs={"_access": ["Access"], "_server": ["NodeServer"]}
    )
