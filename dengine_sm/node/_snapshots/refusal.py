"""The error of a refused snapshot, which a client can import without the node."""

from dengine_sm.errors import SnapshotError


class SnapshotRefusedError(SnapshotError):
    """The node takes no snapshot now, as before its switch; the request may be repeated."""
