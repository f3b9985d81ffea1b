"""The checks of STORE-8 and STORE-9: the identity of a log, and the nodes that use it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._log_store.trial import StoreClient, StoreTrial, own, together
from dengine_sm.errors import CommitLogError, DataLossError, DEngineError
from dengine_sm.log.store import Identity, Member
from dengine_sm.storage._model import MismatchError

_NODE_NAMES = ("Host.example:/var/d ü/0", "host.example:/var/d ü/0", "host.example:/var/d ü/0 '%*>")
"""Node names, in sorted order, that differ only by case, or by characters that are special in
patterns and queries.
"""


async def identity(trial: StoreTrial) -> None:
    """STORE-8: nodes that make a log at once, reopening, and a log that is missing.

    A store is also closed during a read. A missing log must not be created for a known identity.
    """
    first, *others = await trial.new_log(4)
    known = first.identity
    holds = isinstance(known, Identity) and isinstance(known.text, str) and bool(known.text)
    require("what open returns", holds, "an Identity with a text", known)
    holds = isinstance(known.created_s, int) and 10**9 < known.created_s < 10**10
    require("created_s", holds, "Unix seconds", known.created_s)
    for connection in others:
        expect("identity for nodes that make a log at once", known, connection.identity)

    await first.append(b"data")
    await first.read_all()
    waiting = asyncio.create_task(first.store.read(first.place))
    await asyncio.sleep(0.01)
    await together(connection.close() for connection in (first, *others))
    await asyncio.wait([waiting], timeout=trial.timeout_s)
    require("a read during close", not waiting.cancel(), "that it ends", "it still waits")
    if not waiting.cancelled() and not isinstance(error := waiting.exception(), DEngineError):
        expect("error of a read during close, if no DEngineError", None, error)

    for text in known.text, "":
        await first.close()
        expect(f"identity from open({text!r})", known, (await first.open(text)).identity)
        expect(
            "records after reopening",
            [b"data"],
            [record.data for record in own(await first.read_all())],
        )

    missing = trial.connection(trial.new_name())
    for _ in range(2):
        limit = asyncio.timeout(min(trial.refusal_s, trial.timeout_s / 2))
        with suppress(CommitLogError, DataLossError, TimeoutError):
            async with limit:
                await missing.open(known.text)
            raise MismatchError(
                "open of a missing log with an identity", "CommitLogError", "no error"
            )

        if limit.expired():
            trial.partly_tested("that a missing log is refused", "use a longer profile")

        await missing.close()

    other = (await missing.open()).identity
    require("identity of another log", other.text != known.text, "another text", other)


async def members(trial: StoreTrial) -> None:
    """STORE-9: nodes announce themselves, change, and go silent.

    `describe` must return JSON values. Except in `quick`, a silent node must expire.
    """
    connections = await trial.new_log(3)

    def member(number: int, turn: int) -> Member:
        address = f"[::1]:{9000 + turn}" if number else ""
        position = connections[number].place.position
        return Member(_NODE_NAMES[number], address, position, 10**10 * (turn + 1))

    async def agree(active: Sequence[StoreClient], turn: int) -> bool:
        """Announce the active nodes, and tell whether each of them lists exactly those nodes."""
        await together(node.read(node.place) for node in active)  # a node reads all the time
        expected = [member(number, turn) for number in range(len(active))]
        await together(
            node.call("announce", expected[number]) for number, node in enumerate(active)
        )

        for seen in await together(node.call("members") for node in active):
            if sorted(listed[:3] for listed in seen) != [announced[:3] for announced in expected]:
                await asyncio.sleep(0.05)
                return False

            least = expected[0].elapsed_ms
            for listed in seen:
                holds = listed.elapsed_ms == 0 or least <= listed.elapsed_ms < least + 600_000
                require(
                    "elapsed_ms", holds, f"0, or {least} plus the time since", listed.elapsed_ms
                )

        return True

    for turn in range(2):
        await connections[0].append(b"moves the positions")
        what = "each node once in members, as it was last announced"
        await trial.until(what, partial(agree, connections, turn))

    json.dumps(dict(await connections[0].call("describe")), allow_nan=False)
    if trial.scale > 1:
        await connections[-1].close()
        await trial.until("members without a silent node", partial(agree, connections[:-1], 2))
    else:
        trial.partly_tested("that a silent node expires", "use the profile standard")
