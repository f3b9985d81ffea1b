"""Decides what a tool does if it lacks an option that the last node in a directory had set.

| The tool                                                           | Does                   |
|--------------------------------------------------------------------|------------------------|
| would change a directory, and its server has no state or lags      | refuses                |
| would change a directory, and its server has the whole state       | goes on with a warning |
| replays a custom machine, which gives other answers than before    | refuses                |
| replays a custom machine otherwise                                 | goes on with a warning |
| uses an engine in the directory or on a copy, or no plugin at all  | goes on                |

A *tool* is a command of the command line that runs a state machine on a node's data. The *noted*
options are the state machine's options that the directory has recorded for its last node. No tool
changes that note; see `node/_state/noted_options.py`. The *server* is the database server on which
a backend keeps its state. A tool that lacks an option may connect to another server than the node.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.library_errors import catchable
from dengine_sm._identity import identity_of
from dengine_sm._loader.load import options_set_by
from dengine_sm._loader.source import MachineSource
from dengine_sm._loader.structure import storage_engine_of
from dengine_sm._traits import traits_of
from dengine_sm.config import NodeConfig
from dengine_sm.contract import LogId, StateMachine
from dengine_sm.errors import (
    ConfigError,
    ContractViolationError,
    CorruptionError,
    PluginError,
    StorageError,
)
from dengine_sm.log._embedded import read_sound
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._state.noted_options import NotedOptions, noted_in
from dengine_sm.snapshots import SnapshotStore
from dengine_sm.storage.engine import Engine

_REMEDY = "give the node's configuration file as --target"

logger = logging.getLogger("dengine_sm.node")


class MissingOptionsError(ConfigError):
    """A tool would give a wrong result, because it lacks an option that the last node had set."""


def source_for_tool(config: NodeConfig, machine: Any) -> MachineSource:
    """Find and check a tool's state machine; a failure also names the options that the tool lacks.

    `machine` is as for `NodeBuilder.state_machine`.
    """
    try:
        return NodeBuilder(config).state_machine(machine).source()
    except (ContractViolationError, StorageError) as exc:
        if missing := _missing_in(config):
            exc.args = (f"{exc}\nThe last node had set {missing}; {_REMEDY}",)
        raise


def _missing_in(config: NodeConfig) -> NotedOptions | None:
    with suppress(ConfigError, PluginError):
        if noted_options := noted_in(config.node.data_dir):
            return noted_options.missing_in(
                options_set_by(noted_options.backend, config.state_machine.options)
            )
    return None


@attrs.frozen
class MissingOptions:
    """The options that a directory has noted and a tool lacks; often there are none."""

    _data_dir: Path
    _source: MachineSource
    _missing: NotedOptions | None

    @classmethod
    def of(cls, data_dir: Path, source: MachineSource) -> MissingOptions:
        """Compare the machine of a tool with the note of a directory."""
        noted_options = noted_in(data_dir)
        return cls(data_dir, source, noted_options and noted_options.missing_in(source.options))

    @property
    def may_change_replay(self) -> bool:
        """Whether an option is missing that could change what a custom machine does."""
        return bool(self._missing) and traits_of(self._source.sample()).is_versioned_by_node

    @property
    def may_change_server(self) -> bool:
        """Whether an option is missing that could select the database server with the state."""
        return bool(self._missing) and self._source.destroys

    def require_state(self, directory: DataDirectory) -> None:
        """Raise `MissingOptionsError` if the tool's server lacks the state or its latest entries.

        This checks only if `may_change_server` is true, and logs a warning if the check passes. The
        caller has locked the directory.
        """
        if not self.may_change_server:
            return

        last_applied = applied_on_server(self._source, directory)
        if last_applied is None:
            raise self._refusal("its database does not have the current state")

        # The right server may also lag behind the log, if the node was killed. But that cannot be
        # told from an old copy of the state in another database, so both are refused.
        if _has_later_entry(directory, last_applied):
            raise self._refusal("its database lacks the latest entries, as an old copy would")

        # A node that once ran without the options may have left the same rows in another database.
        logger.warning("%s", self._text("its database may have only a copy of this state"))

    def judge_replay(self, difference: str) -> None:
        """Raise `MissingOptionsError` if an option is missing and a replay gave another answer.

        Otherwise, warn if a missing option could have changed the state. `difference` describes the
        answer that differed, and is empty if none did.
        """
        if difference and self._missing:
            raise self._refusal(difference)
        self.warn()

    def warn(self) -> None:
        """Log a warning if a replay may give another state than the last node had."""
        if self.may_change_replay:
            logger.warning("%s", self._text("the state may differ from that node's"))

    @asynccontextmanager
    async def replayed_by(self, node: Node) -> AsyncIterator[Node]:
        """Run `node`, which replays a copy of the directory, for the time of the block.

        Raises:
            MissingOptionsError: an option is missing, and the replay gave another answer.
        """
        async with AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(node)
            except Exception:
                self.warn()
                raise

            self.judge_replay(node.status().replay_difference)
            yield node

    def _refusal(self, consequence: str) -> MissingOptionsError:
        return MissingOptionsError(self._text(consequence) + ". Nothing was changed")

    def _text(self, consequence: str) -> str:
        cause = f"the last node had set {self._missing}, which this command does not have"
        return f"{self._data_dir}: {cause}, and {consequence}; {_REMEDY}"


def _has_later_entry(directory: DataDirectory, applied: LogId) -> bool:
    """Tell whether a snapshot or the undamaged part of the log has an entry after `applied`.

    The snapshots count too, because `dengine-sm recover` works on directories that have lost their
    log.
    """
    snapshots = SnapshotStore(directory.snapshots).list()
    if any(snapshot.metadata.last_included > applied for snapshot in snapshots):
        return True

    return any(block.last_id > applied for block in read_sound(directory.log, applied.index + 1))


def applied_on_server(source: MachineSource, directory: DataDirectory) -> LogId | None:
    """Return the id of the last entry applied to the directory's state on the database server.

    The result is None if the server has no such state, or an older one than the directory has
    recorded. This adds no rows to an empty server, but may leave an empty table there.
    `destroy_state` must not be called to remove that table: an engine that lacks some of its
    options could delete the real state with it.

    Raises:
        StorageError: the server does not answer.
    """
    # A copied directory has the identity of its original, whose state must not be opened.
    state = directory.state
    if state is None or identity_of(state) is None:
        return None

    try:
        with catchable():
            last_applied = _last_applied(source.create(state))
    except CorruptionError:
        return None
    except Exception as exc:
        text = f"{state}: cannot read the state: {source.mask(str(exc))}"
        raise StorageError(text, path=state) from None

    return None if last_applied is None or last_applied < directory.reached else last_applied


def _last_applied(machine: StateMachine) -> LogId | None:
    """Return the id of a stored state's last entry; None if the server has nothing of the state."""
    engine = storage_engine_of(machine)
    # The engine is checked first, because starting the machine would write two rows to it.
    if engine is not None and _is_empty(engine):
        return None

    machine.start()
    try:
        applied = machine.last_applied()
    finally:
        machine.stop()
    return None if engine is None and applied == LogId.ZERO else applied


def _is_empty(engine: Engine) -> bool:
    engine.open()
    with closing(engine), closing(engine.view()) as view:
        return next(iter(view.scan(b"", None)), None) is None
