"""`MemoryEngine`, where release 6286cdb defined it."""

from dengine_sm.storage.memory import MemoryEngine, MemoryView

__all__ = ["MemoryEngine", "MemoryView"]
