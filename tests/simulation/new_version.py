"""What both ways to a new version of a custom state machine have in common."""

import asyncio
from contextlib import asynccontextmanager

from simulation import faults
from simulation.journal import Journal, read_on
from simulation.promises import Promise
from simulation.world import current, dice, now

from dengine_sm.node._conversions import Conversions

_SILENT_SAVE_S = 70
"""How long a host that was killed while it saved may still count as live."""
_SETTLE_S = 20
"""The pause after a failed attempt to publish or adopt, and the turns of the hosts."""


def tell_rebuilds(cluster):
    """Make the beginning of each rebase and of each adoption the moment "rebuild"."""
    rebuild = Conversions._rebuild

    async def tell_and_rebuild(conversions, reason):
        cluster.tell(current().process.host, "rebuild")
        return await rebuild(conversions, reason)

    cluster.patch.setattr(Conversions, "_rebuild", tell_and_rebuild)


class NewVersion(Journal):
    """A journal whose hosts go from "lines/1" to "lines/2", and have to end with one state."""

    pairs: tuple
    """The releases that a seed chooses from."""
    is_careless = False
    """Whether the common state may be wrong, because a careless rule has made some of it."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.releases = dice().choice(self.pairs)
        self._surplus = None
        """The surplus in the common state, once a host has shown it."""
        tell_rebuilds(cluster)

    async def step(self):
        await super().step()

        with self.sending() as host:
            service = host.service
            is_new = service.machine == self.releases[-1]
            is_settled = not (service.awaits_switch or service.has_conversion)
            if service.is_serving and is_new and is_settled:
                await self._check_surplus(host)

    # What the operator sees

    @property
    def old_services(self):
        return [one for one in self.cluster.services if one.machine == self.releases[0]]

    def may_see_old_host_since(self, since_s):
        """Tell whether a node could rightly take an old host for live."""
        ended_s = max(one.ended_s for one in self.old_services)
        has_had_fault = self.cluster.faulted_s > since_s - _SILENT_SAVE_S
        return ended_s > since_s - _SILENT_SAVE_S * has_had_fault

    def do_all_serve(self):
        return all(host.service.is_serving for host in self.cluster.hosts)

    def has_common_state(self):
        cluster = self.cluster
        is_published = cluster.servers.published_format == "lines/2"
        return is_published and not any(host.service.has_conversion for host in cluster.hosts)

    async def wait_until(self, condition, limit_s):
        """Tell whether the condition has come to hold in time."""
        end_s = now() + limit_s
        while not condition() and now() < end_s:
            await asyncio.sleep(0.5)
        return condition()

    # The faults

    async def strike_at(self, moment, limit_s):
        """Wait for a host to reach a moment, and interrupt it there in half of the cases."""
        host = await faults.host_at(self.cluster, [moment], limit_s)
        if host is not None and dice().random() < 0.5:
            await self._strike(host, moment)

    async def _strike(self, host, moment):
        cluster = self.cluster
        spans_s = [cluster.distance_s * trips for trips in (2, 10, 50)]
        await asyncio.sleep(dice().choice([*spans_s, cluster.work_s]) * dice().random())
        cluster.note(f"a fault meets the {moment} of {host.name}")
        await faults.interrupt(host)

    @asynccontextmanager
    async def striking_the_change(self):
        """During a block, interrupt some rebases, version entries, publications and adoptions."""

        async def watch(moment):
            for _ in range(4):  # so that the hosts get through in the end
                host = await self.cluster.next_moment([moment])
                if dice().random() < 0.3:
                    group.create_task(self._strike(host, moment))

        async with asyncio.TaskGroup() as group:
            moments = "rebuild", "version entry", "upload"
            watches = [group.create_task(watch(moment)) for moment in moments]
            yield
            for one in watches:
                one.cancel()

    # The promises

    def check_old_hosts(self, since_s):
        """Check that a version entry overlooks no old host that has served since that time."""
        for old in self.old_services:
            if old.is_serving and old.ready_s < since_s:
                is_excused = old.may_seem_dead_since(since_s - 10)
                Promise.OLD_HOSTS_GO_ON.check(is_excused, f"a version entry beside {old.host.name}")

    async def await_deploy(self):
        limit_s = _SETTLE_S + self.cluster.lost_turn_s
        is_settled = await self.wait_until(self.has_common_state, limit_s)
        Promise.ONE_STATE.check(is_settled, "hosts that have yet to publish or adopt it")

    async def finish(self):
        await super().finish()

        for host in self.cluster.hosts:
            await self._check_surplus(host)

    async def _check_surplus(self, host):
        surplus = await read_on(host, b"surplus")
        if self._surplus is None:
            self._surplus = surplus

        observed = f"a surplus of {surplus} on {host.name}"
        Promise.ONE_STATE.check(surplus == self._surplus, f"{observed}, not {self._surplus}")
        Promise.DURABLE.check(surplus == 0 or self.is_careless, observed)
