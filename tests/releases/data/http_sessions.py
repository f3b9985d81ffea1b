"""Sessions of a custom state machine over HTTP."""

import asyncio
import json
from contextlib import closing
from http.client import HTTPConnection


def _post(address, path, body):
    with closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("POST", path, body, {"Content-Type": "application/octet-stream"})
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else json.load(answer)["error"]


async def open_session(address):
    return int(await asyncio.to_thread(_post, address, "/session", b""))


async def send(address, session, sequence, command):
    """Return the answer, or the name of the error."""
    path = f"/command?session={session}&sequence={sequence}"
    return await asyncio.to_thread(_post, address, path, command)
