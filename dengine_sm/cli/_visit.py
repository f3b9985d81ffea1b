"""Reaches the shared log at a URL through a node: this computer's, or else a temporary one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from dengine_sm._admin.visit import VISITOR, machine_for, visiting
from dengine_sm._base.threads import in_thread
from dengine_sm._connect.host import private_server
from dengine_sm._connect.target import socket_of
from dengine_sm._history.shared_log import on_servers
from dengine_sm._history.source import data_name_in
from dengine_sm.cli._loading import import_machine
from dengine_sm.config import NodeConfig
from dengine_sm.errors import ConfigError
from dengine_sm.node import NodeBuilder
from dengine_sm.rpc import _unix


class MissingCodeError(ConfigError):
    """A temporary node would need `--machine`."""


@asynccontextmanager
async def node_on(config: NodeConfig, machine: str | None, runs_code: bool) -> AsyncIterator[str]:
    """Yield the address of a node on the configured log.

    Args:
        config: names the log.
        machine: `--machine`, for a temporary node.
        runs_code: whether a command or query of an application will run.
    """
    if _is_listening(socket := socket_of(config.node.data_dir)):
        yield f"unix:{socket}"
        return
    chosen = await in_thread(_machine_of, config, machine, runs_code)
    async with visiting(config, chosen) as node:
        # It asks for no login, because the URL gives access to all data anyway.
        server = private_server(node, socket := node.config.node.data_dir / ".socket")
        await server.start()
        node.announce("")
        try:
            yield f"unix:{socket}"
        finally:
            await server.stop(grace_s=0)


def _is_listening(socket: Path) -> bool:
    with suppress(OSError):
        _unix.connect(str(socket)).close()
        return True
    return False


def _machine_of(config: NodeConfig, machine: str | None, runs_code: bool) -> Any:
    """Choose the state machine; a wrong one would publish wrong snapshots to the other nodes."""
    with (
        TemporaryDirectory(prefix="dengine-sm-") as scratch,
        on_servers(config, Path(scratch)) as log,
    ):
        name, format = log.name, log.format
    if machine is not None:
        chosen = import_machine(machine)
        formats = NodeBuilder(config).state_machine(chosen).source().formats()
        if format and format not in formats:
            raise ConfigError(f"--machine {machine}: {name} has the format {format!r}")
        return chosen
    if (chosen := machine_for(format)) is None or (runs_code and data_name_in(format)):
        what = f"has the format {format!r}" if format else "does not name its state machine"
        raise MissingCodeError(
            f"{name} {what}, and no process on this computer has it open with `connect`; add "
            "--machine MODULE:CLASS"
        )
    return chosen


def describe_log(config: NodeConfig) -> dict[str, Any]:
    """Return the part of a status that needs no node."""
    with (
        TemporaryDirectory(prefix="dengine-sm-") as scratch,
        on_servers(config, Path(scratch)) as log,
    ):
        return {"format": log.format or None, "shared_log": log.describe(), "machine": None}


def without_visitor(status: dict[str, Any]) -> dict[str, Any]:
    """Leave the temporary nodes of operators out of the live nodes."""
    if nodes := (status["shared_log"] or {}).get("nodes"):
        nodes[:] = [one for one in nodes if f"/{VISITOR}-" not in one["node"]]
    return status
