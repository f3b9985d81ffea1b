"""Write, test and run a replicated state machine in Python."""

from __future__ import annotations

from dengine_sm._compat import tables
from dengine_sm._compat.names import old_names
from dengine_sm.application import (
    CommandFailed,
    IdempotencyKeyReused,
    Machine,
    Page,
    Rejected,
    Table,
    Timer,
    UniqueViolation,
    after_commit,
    command,
    current_task,
    query,
    table,
    task,
)
from dengine_sm.clock import ManualClock
from dengine_sm.config import NodeConfig, load_config
from dengine_sm.contract import (
    CONTRACT_VERSION,
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    Outcome,
    ReadConsistency,
    ScanResult,
    SnapshotMetadata,
    StateMachine,
    Survives,
)
from dengine_sm.errors import (
    ClientError,
    CommitLogError,
    ConfigError,
    CorruptionError,
    DataLossError,
    DEngineError,
    NotRunningError,
    PluginError,
    ProposalOutcomeUnknown,
    RevisionError,
    ServerError,
    SessionExpiredError,
    SnapshotError,
    StateDivergenceError,
    StorageError,
)
from dengine_sm.node import Node, NodeBuilder, NodeStatus
from dengine_sm.plugins import Backend, CliCommand, LogBackend, NoOptions, hookimpl
from dengine_sm.session import Once, Session, open_session

__all__ = [
    "CONTRACT_VERSION",
    "ApplyResult",
    "Backend",
    "BaseStateMachine",
    "CliCommand",
    "ClientError",
    "CommandFailed",
    "CommitLogError",
    "ConfigError",
    "CorruptionError",
    "DEngineError",
    "DataLossError",
    "Entry",
    "IdempotencyKeyReused",
    "LogBackend",
    "LogId",
    "Machine",
    "ManualClock",
    "NoOptions",
    "Node",
    "NodeBuilder",
    "NodeConfig",
    "NodeStatus",
    "NotRunningError",
    "Once",
    "Outcome",
    "Page",
    "PluginError",
    "ProposalOutcomeUnknown",
    "ReadConsistency",
    "Rejected",
    "RevisionError",
    "ScanResult",
    "ServerError",
    "Session",
    "SessionExpiredError",
    "SnapshotError",
    "SnapshotMetadata",
    "StateDivergenceError",
    "StateMachine",
    "StorageError",
    "Survives",
    "Table",
    "Timer",
    "UniqueViolation",
    "after_commit",
    "command",
    "current_task",
    "hookimpl",
    "load_config",
    "open_session",
    "query",
    "table",
    "task",
]


old_names(__name__, tables.PACKAGE, removed=tables.PACKAGE_REMOVED)
