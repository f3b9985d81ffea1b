"""A release without the old rules, which needs a stop of all hosts."""

import asyncio

from simulation import faults
from simulation.journal import ClearedLines, Clearing, Lines, UncomparedLines
from simulation.new_version import NewVersion
from simulation.promises import Promise
from simulation.world import current, dice, now

from dengine_sm.node._versions.refusals import MissingRulesError

_AFTERMATH_S = 15
"""How long late requests arrive after a fault, and its hosts take to return."""


class DearerLines(Lines):
    snapshot_format = "lines/2"
    readable_formats = ("lines/1",)

    def fee(self):
        # The replay that a version entry allows has to give the answers of the old code.
        return 2 if self.entry.format == self.snapshot_format else 1


class DearerUncomparedLines(DearerLines):
    has_reproducible_snapshots = False


class DearerClearedLines(Clearing, DearerLines):
    pass


class Upgrade(NewVersion):
    """The operator stops all hosts first. Each canary among the faults is a mistake."""

    pairs = (ClearedLines, DearerClearedLines), (UncomparedLines, DearerUncomparedLines)
    strains = faults.roll_back, faults.interrupt_a_rollout, faults.race_snapshots

    def __init__(self, cluster):
        super().__init__(cluster)
        self._refusals = 0

    def note_entry(self, entry):
        service = current().process
        if entry.format != service.machine.snapshot_format:
            observed = f"the entry {entry.index} on {service.host.name}"
            Promise.NO_REPLAY.check(self.cluster.servers.has_version_entry, observed)

    def note_version_entry(self, service):
        if not self.cluster.servers.has_version_entry:
            self.check_old_hosts(service.began_s)

    # The operator

    def answer_refusal(self, service, error):
        """Start the old code again, which undoes a mistake, and begins the way out after a kill."""
        self._refusals += 1
        service.host.machine = self.releases[0]

        if service.is_replaced or self.cluster.servers.version_entry_s < service.began_s:
            return False
        if isinstance(error, MissingRulesError):
            return not self._has_stopped_cleanly_before(service.began_s)
        return "It would stop" in str(error) and self.may_see_old_host_since(service.began_s)

    def _has_stopped_cleanly_before(self, before_s):
        last = max(self.old_services, key=lambda one: one.ended_s)
        is_undisturbed = self.cluster.faulted_s < last.served_until_s - _AFTERMATH_S
        return is_undisturbed and last.ready_s < last.ended_s < before_s

    async def roll_out(self, faulty_s):
        cluster = self.cluster
        await asyncio.sleep(dice().uniform(0, faulty_s * 0.3))
        if dice().random() < 0.4:
            await faults.start_a_canary(dice().choice(cluster.hosts))
            await self.wait_until(lambda: self._refusals, 10)

        async with self.striking_the_change(), asyncio.TaskGroup() as group:
            group.create_task(self.strike_at("stop", 1))
            await asyncio.sleep(0)
            for _ in range(2):
                await self._try_upgrade()
            await self.wait_until(self.has_common_state, 10)

    async def _try_upgrade(self):
        """Stop all hosts, and start the new code; after a refusal, let the old code serve again."""
        cluster = self.cluster
        if cluster.servers.has_version_entry:
            return

        await faults.stop_all_and_install(cluster, self.releases[-1])
        refusals = self._refusals
        await self.wait_until(
            lambda: cluster.servers.has_version_entry or self._refusals > refusals, 30
        )
        await self.wait_until(lambda: any(one.service.is_serving for one in cluster.hosts), 30)

    async def complete_deploy(self):
        cluster = self.cluster
        end_s = now() + 120
        while not cluster.servers.has_version_entry:
            Promise.STARTS.check(now() < end_s, "no way out of the refusals")
            await asyncio.sleep(_AFTERMATH_S)
            await self._try_upgrade()

        await super().complete_deploy()
