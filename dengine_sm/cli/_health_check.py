"""Speeds up `dengine-sm status --json`, which is the health check of the container image.

A new process spends most of its time on imports. So the running node's process makes the status
request on the command's behalf, and sends it the output.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module

import click

from dengine_sm._base.system.probes import answering_probes
from dengine_sm._base.text.json_text import dumps
from dengine_sm.cli._exit_codes import OK
from dengine_sm.cli._node_client import DEFAULT_TARGET, Ask, node_options
from dengine_sm.cli._target import Use
from dengine_sm.config import ServerSection
from dengine_sm.plugins._locations.parsing import Kind


def answering_health_checks(server: ServerSection) -> AbstractContextManager[None]:
    """Return a context manager within which this process answers `dengine-sm status --json`.

    It does nothing unless the server is enabled, and listens on the port that `status` uses when it
    is given no `--target`.
    """
    target = os.environ.get("DENGINE_SM_TARGET") or DEFAULT_TARGET
    if not server.enabled or _port_of(target) != _port_of(server.listen):
        return nullcontext()

    # Import the client now, or two threads would later import at the same time.
    import_module("dengine_sm.client._client")
    return answering_probes(["status", "--json"], _status)


def _port_of(address: str) -> str:
    return address.rpartition(":")[2]


def _status() -> tuple[str, int]:
    """Return the output and the exit code of `status --json`.

    The request goes through the server's port, just as it would from the command. It uses the same
    environment variables for the token and for TLS.
    """
    lines = []

    @click.command()
    @node_options(Use.READ)
    def status(ask: Ask) -> None:
        ask.target.require(Kind.SERVERS)
        lines.append(dumps(ask(lambda client: client.status()), default=str))

    with status.make_context("status", []) as context:
        status.invoke(context)
    return f"{lines[0]}\n", OK
