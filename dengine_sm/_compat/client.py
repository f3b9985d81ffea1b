"""Methods that `Client` had in the first 0.1 preview."""

from __future__ import annotations

import asyncio

from dengine_sm.client import Client
from dengine_sm.client._servers import until_answered
from dengine_sm.errors import ClientError


async def close(self: Client) -> None:
    """Close the connections; calls under way fail."""
    await self.__aexit__()


async def wait_ready(self: Client, timeout_s: float | None = None) -> None:
    """Return once a server answers.

    Raises:
        ClientError: no server has answered within the time.
    """
    limit_s = self.servers.timeout_s if timeout_s is None else timeout_s
    try:
        async with asyncio.timeout(limit_s):
            await until_answered(self.status, longest_pause_s=0.2)
    except TimeoutError as exc:
        text = f"server {self.servers.name!r}: no connection within {limit_s:g} s"
        raise ClientError(text, code="DEADLINE_EXCEEDED") from exc
