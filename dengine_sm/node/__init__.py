"""A node: one state machine on one commit log."""

from __future__ import annotations

from dengine_sm._backup.shipper import BackupStatus
from dengine_sm.node._builder import NodeBuilder
from dengine_sm.node._node import Node
from dengine_sm.node._outage import CutOffError
from dengine_sm.node._status import NodeStatistics, NodeStatus

__all__ = ["BackupStatus", "CutOffError", "Node", "NodeBuilder", "NodeStatistics", "NodeStatus"]
