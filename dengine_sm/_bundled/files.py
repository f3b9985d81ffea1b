"""The helpers for directories and free space that the API reference does not list."""

from dengine_sm.files import free_bytes, has_room, is_clutter, remove_directory, sync_tree

__all__ = ["free_bytes", "has_room", "is_clutter", "remove_directory", "sync_tree"]
