"""A node: one state machine on one commit log."""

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
