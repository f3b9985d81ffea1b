"""Tells from the duty records which version each host runs, and which hosts hold a switch up.

A host *awaits* the switch if its version is not yet the log's. A host is *old* for it if that host
would stop at the switch. Temporary nodes write no duty record, so they are no hosts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import attrs

from dengine_sm._base.format_names import is_older
from dengine_sm.log._local_metadata import shown_names
from dengine_sm.log._records import Activity, Duty

_DAEMONIC = "daemonic: "


def announcement(version: str, *, is_daemonic: bool) -> str:
    """Return the format that a host writes into its duty records.

    A daemonic process may end without a final snapshot. Its format equals no version, so that no
    host of any release leaves its own final snapshot to that process.
    """
    return _DAEMONIC + version if is_daemonic else version


@attrs.frozen
class HostVersions:
    """The version of a shared log, and those of its live hosts."""

    log_version: str
    hosts: Mapping[str, str] = attrs.Factory(dict)
    """The version of each live host, by the name of its node; empty if it announces none."""
    not_serving: frozenset[str] = frozenset()
    """The hosts that stop or start."""
    with_conversion: frozenset[str] = frozenset()
    """The hosts that have yet to adopt the common state after a version entry."""

    @classmethod
    def of(
        cls,
        log_version: str,
        duties: Mapping[str, Duty],
        live: Collection[str],
        with_conversion: Collection[str] = (),
    ) -> HostVersions:
        """Combine the latest duty records with the names of the live nodes."""
        of_live = {node: duty for node, duty in duties.items() if node in live}
        hosts = {node: duty.format.removeprefix(_DAEMONIC) for node, duty in of_live.items()}
        not_serving = {node for node, duty in of_live.items() if duty.activity == Activity.STOPS}
        return cls(
            log_version, hosts, frozenset(not_serving), frozenset(hosts.keys() & with_conversion)
        )

    @property
    def awaiting(self) -> dict[str, str]:
        """The version of each serving host that awaits its switch."""
        return {
            node: version
            for node, version in self.hosts.items()
            if node not in self.not_serving
            if version not in ("", self.log_version) and not is_older(version, self.log_version)
        }

    @property
    def next_version(self) -> str | None:
        """The earliest version whose switch a host awaits; None if no host awaits a switch."""
        earliest = None
        for version in sorted(self.awaiting.values()):
            if earliest is None or is_older(version, earliest):
                earliest = version
        return earliest

    @property
    def holding_up(self) -> set[str]:
        """The hosts that hold the next switch up."""
        version = self.next_version
        return set() if version is None else self.old_for(version)

    @property
    def without_vote(self) -> set[str]:
        """The hosts beside which another host's answers count as right.

        Those are the hosts that await their switch beside an old host, and those that have yet to
        adopt the common state of a live host. A host that stops still appends its last checksums.
        """
        beside_old = {node for node, version in self.awaiting.items() if self.old_for(version)}
        of_log_version = {node for node in self.hosts if self.hosts[node] == self.log_version}
        with_common_state = of_log_version - self.with_conversion
        return beside_old | self.with_conversion if with_common_state else beside_old

    def old_for(self, version: str) -> set[str]:
        """Return the hosts that hold the switch to a version up.

        Those are all hosts of another version, except those that await a later switch themselves.
        """
        return {
            node
            for node, other in self.hosts.items()
            if other != version and (other == self.log_version or not is_older(version, other))
        }

    def describe(self, host_names: Mapping[str, str]) -> dict[str, object]:
        """Return `shared_log.versions` of a status, given the `[node] name` of each node."""
        names = shown_names(self.hosts, host_names)
        hosts = {names[node]: version or None for node, version in self.hosts.items()}
        described: dict[str, object] = {
            "log": self.log_version,
            "hosts": dict(sorted(hosts.items())),
            "switch_to": self.next_version,
            "held_up_by": sorted(names[node] for node in self.holding_up),
        }
        if self.with_conversion:
            described["yet_to_adopt"] = sorted(names[node] for node in self.with_conversion)
        return described
