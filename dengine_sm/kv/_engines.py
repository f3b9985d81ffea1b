"""The names for engines that `kv` exports too; a lazy export must be within its package."""

from dengine_sm.files import state_id
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage.engine import Engine, View

__all__ = ["Engine", "MemoryEngine", "View", "state_id"]
