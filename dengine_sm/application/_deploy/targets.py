"""Works out what a node has to deploy, and whether the other nodes allow that now."""

from __future__ import annotations

from collections.abc import Sequence

from dengine_sm.application._deploy.node_access import NodeAccess
from dengine_sm.application._model import schema_agreement, schema_change
from dengine_sm.application._model.schema_change import Declarations, Outline, Target
from dengine_sm.storage._rows import Rows

_AT_START = ("version", "build", "drop", "convert")


class Targets:
    """Compares this program's schema with the stored one, without reading the fields' rows."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node
        self._outlines: dict[tuple[bytes | None, Target], Outline] = {}
        self.settled: bytes | None = None
        """The stored schema row that was found to need no deploy by this program, or None. While
        the row stays the same, requests skip the search for a deploy.
        """

    def for_version(self, version: int) -> Target:
        """Return the target for deploying a version of the class.

        The target keeps the indexes that other nodes, or processes that share this node, declare.
        """
        return Target(
            version, self._node.local_indexes() | self.indexes_of_peers(self._node.state().rows)
        )

    def indexes_of_peers(self, rows: Rows) -> Declarations:
        """Return the indexes that the other nodes declare."""
        return schema_agreement.indexes_of(schema_agreement.offers(rows, self._node.name).values())

    def outline(self, target: Target) -> Outline:
        """Return what a deploy would change."""
        state = self._node.state()
        if (key := (state.schema_row, target)) not in self._outlines:
            if len(self._outlines) > 8:
                self._outlines.clear()
            self._outlines[key] = Outline(state.bind(state.rows), target)
        return self._outlines[key]

    def _does(self, target: Target, kinds: Sequence[str]) -> bool:
        changes = self.outline(target).changes
        return any(change.kind in kinds for change in changes) or self._has_unready()

    def _has_unready(self) -> bool:
        """Tell whether the state has an index that release 0.2.0 has left partly built."""
        return bool(schema_change.unready_indexes(self._node.state().rows))

    def has_check(self, target: Target) -> bool:
        """Tell whether a deploy needs a dry run on the stored rows before it is committed."""
        return self.outline(target).checks_rows or self._has_unready()

    def allowed(self) -> Target | None:
        """Return the deploy that the live nodes allow now.

        The result is None if there is nothing to deploy, or if the deploy has to wait for them.
        """
        state = self._node.state()
        if self.outline(Target(state.newest.version)).is_empty and not self._has_unready():
            self.settled = state.schema_row
            state.rehearsal = None
            state.deploy_error = ""
            state.is_deployed = True
            return None

        target = self.for_version(schema_agreement.next_version(state.rows, state.offer))
        if (outline := self.outline(target)).is_empty and not self._has_unready():
            return None
        return target if schema_agreement.allows(state.rows, state.offer, outline) else None

    def is_due_without_command(self, target: Target) -> bool:
        """Tell whether a deploy is made as soon as the other nodes allow it, without a command."""
        return self._node.processes is not None or self._does(target, _AT_START)
