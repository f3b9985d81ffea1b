"""Finds an upgrade of a custom machine that 0.15.0 has made without a version entry.

That release made such an upgrade to code that lists the old version in `same_commands_as`, and told
the code its own version in `Entry.format`. If an old host has published the newest snapshot, only
the duty records of the upgraded hosts show that. Those hosts repeat them after each snapshot mark.
"""

from dengine_sm._base.system.clock import LogClock, SystemClock
from dengine_sm.log._records import RecordDecoder
from dengine_sm.log._store_client import StoreClient
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Place


async def unrecorded_versions(client: StoreClient) -> set[str]:
    """Return the versions with which hosts of 0.15.0 have served since the newest snapshot.

    Only the records before the next version entry count.
    """
    while published := await client.manifest.published():
        start = published[0].position
        decoder = RecordDecoder(start, start.index + 1, 0, "", LogClock(SystemClock()), {})
        tail = await client.tail(Place(start.sequence))
        try:
            while decoder.position.sequence < tail and not decoder.changes:
                decoder.read(await client.read_retrying(Place(decoder.position.sequence)))
        except PurgedError:
            if published == await client.manifest.published():
                raise
        else:
            return decoder.served_by_0_15
    return set()
