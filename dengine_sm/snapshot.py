"""Removed: each name raises an error that names its replacement."""

from dengine_sm._compat import tables
from dengine_sm._compat.names import old_names

old_names(__name__, removed=tables.SNAPSHOT_REMOVED)
