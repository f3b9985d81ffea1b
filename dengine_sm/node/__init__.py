"""A node: one state machine on one commit log.

_builder.py, _node.py   `NodeBuilder` and `Node`
_core.py                the parts of a node, its failure and its stop
_start/                 the steps of a start, and what a start restores or refuses
_commands/              the way of a command: evaluating, proposing and applying it
_reads/                 reads, queries and watched queries
_state/                 the machine in use, its rebuilding, and the data directory
_snapshots/             when a snapshot is due, how it is taken, and what is purged after it
_versions/              the versions, upgrades and replayed answers of a custom machine
"""

from __future__ import annotations

from dengine_sm._backup.shipper import BackupStatus
from dengine_sm._base.deprecation import loaded
from dengine_sm._base.lazy import import_on_use
from dengine_sm.node._builder import NodeBuilder
from dengine_sm.node._node import Node
from dengine_sm.node._outage import CutOffError
from dengine_sm.node._status import NodeStatistics, NodeStatus

__all__ = ["BackupStatus", "CutOffError", "Node", "NodeBuilder", "NodeStatistics", "NodeStatus"]


import_on_use(__name__)
loaded(__name__)
