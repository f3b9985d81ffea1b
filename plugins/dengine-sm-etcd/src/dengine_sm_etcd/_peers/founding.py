"""`dengine-sm peers found`: an operator lets this host's keeper found a cluster on certain disks.

Each keeper's directory has a random *disk id*. The operator names the disks by their *code*, which
is a hash of those ids. The command only leaves that code in the directory. The keeper compares the
code with the disks again before it founds the cluster, in `rules.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dengine_sm.errors import ClientError, ConfigError
from dengine_sm_etcd._peers.cluster import Cluster, problems, refusal
from dengine_sm_etcd._peers.greeting import Greeting
from dengine_sm_etcd._peers.host import on_this_host, writable_directory
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.rules import obstacle_to_code
from dengine_sm_etcd._peers.secret import read_secret

_POLL_S = 0.3


async def found(options: PeersLogOptions, code: str, tell: Callable[[str], None]) -> bool:
    """Found the cluster, and wait until all hosts vote; return False if it existed already.

    Args:
        options: the options of this host's keeper.
        code: the code of the disks, as the waiting keepers show it.
        tell: shows the progress.
    """
    directory = writable_directory(options)
    options = on_this_host(options)

    async with Cluster(options, read_secret(options.secret_file)) as cluster:
        answers = await cluster.greet_all(options.hosts)
        if obstacle := obstacle_to_code(code, options.hosts, answers):
            raise refusal(f"this command has changed nothing, because {obstacle}")

        own_greeting = answers[options.me]
        assert isinstance(own_greeting, Greeting)  # a silent host is an obstacle
        record = directory.read(options.me)
        if record is None or record.disk_id != own_greeting.disk_id:
            raise ConfigError(
                f"data: the keeper of {options.me} does not run in {directory.path}; run this "
                "command beside a keeper, with that keeper's URL"
            )

        if not own_greeting.founders:
            directory.add_code(code)
        tell("waiting until all hosts vote")
        await _until_all_vote(cluster, options.timeout_s)

    return not own_greeting.founders


async def _until_all_vote(cluster: Cluster, timeout_s: float) -> None:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while True:
        hosts = await cluster.survey()
        if all(host.votes for host in hosts):
            return

        if loop.time() > deadline_s:
            text = (
                f"the code was accepted, but not all hosts vote yet: {problems(hosts)}. The "
                "keepers go on trying, and it is safe to repeat this command"
            )
            raise ClientError(text, code="DEADLINE_EXCEEDED", outcome_known=False)
        await asyncio.sleep(_POLL_S)
