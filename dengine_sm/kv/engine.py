"""`Engine` and `View`, where release 6286cdb defined them."""

from dengine_sm.storage.engine import Engine, Reader, View

__all__ = ["Engine", "Reader", "View"]
