"""Writes a backup from one member alone, after its cluster has lost the majority for good."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import attrs

from dengine_sm._bundled.commands import sections_to_toml
from dengine_sm._bundled.etcd import RpcError
from dengine_sm.config import StateMachineSection
from dengine_sm.errors import ConfigError, CorruptionError, StorageError
from dengine_sm.files import storage_errors
from dengine_sm.plugin_support import signal_at_parent_death
from dengine_sm_etcd._peers import program
from dengine_sm_etcd._peers.addresses import Port, joined, url_of
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.directory import Directory, is_locked, lock, unlock
from dengine_sm_etcd._peers.host import directory_of
from dengine_sm_etcd._peers.keeper import LINGER_S
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.program import Etcd, Launch
from dengine_sm_etcd._peers.quota import make_room
from dengine_sm_etcd._peers.secret import PemFiles, Secret, new_line

_LOOPBACK = "127.0.0.1"
_START_S = 120.0
_POLL_S = 0.1


class Code(NamedTuple):
    """The state machine that reads the log."""

    machine: str | None
    """The value of `--machine`."""
    section: StateMachineSection


def salvage(
    options: PeersLogOptions,
    file: str,
    code: Code,
    tell: Callable[[str], None],
    *,
    overwrite: bool = False,
) -> int:
    """Run `dengine-sm backup` on a copy of this host's member, and return the backup's log index.

    Args:
        options: name the log, and the member's directory; that directory is only read.
        file: the path of the backup.
        code: needed only for a custom state machine.
        tell: shows the progress.
        overwrite: whether to replace the file, whatever it holds.

    Raises:
        CalledProcessError: `dengine-sm backup` has failed, and has printed why.
    """
    directory = directory_of(options)
    if not directory.has_wal():
        raise ConfigError(f"{directory.path} has no member's data; run this on a surviving host")

    installed = program.program_at(program.program_path())
    with suppress(CorruptionError):  # the member's own files may still be whole
        if record := directory.read(options.me):
            installed.require_for(directory.path, record.etcd_minor)

    arguments = ["--machine", code.machine, "--", file] if code.machine else ["--", file]
    if overwrite:
        arguments.insert(0, "--overwrite")

    with _scratch_directory(Path(file)) as scratch:
        copy = Path(scratch, "etcd")
        _copy(directory, copy, tell)

        tell("reading the log from the copy")
        host = _free_address()
        size_bytes = sum(path.stat().st_size for path in copy.rglob("*"))
        launch = Launch(
            program=installed,
            host=host,
            data=copy,
            client_url=url_of(host, Port.CLIENT),
            raft_url=f"https://{_LOOPBACK}:0",
            quota_bytes=options.quota_bytes + 2 * size_bytes,  # the member may be full
            origin=program.alone(host),
        )
        return asyncio.run(_back_up(options, launch, code.section, arguments))


def _scratch_directory(file: Path) -> tempfile.TemporaryDirectory[str]:
    try:
        parent = Path(tempfile.gettempdir())
    except FileNotFoundError:  # a container with a read-only root may have none
        parent = file.absolute().parent

    with storage_errors(parent, "create a directory for the member's copy"):
        return tempfile.TemporaryDirectory(prefix="dengine-sm-salvage-", dir=parent)


def _copy(directory: Directory, copy: Path, tell: Callable[[str], None]) -> None:
    is_wanted = directory.wanted_digests() or is_locked(directory.supervised)
    if is_locked(directory.path) and not is_wanted:
        tell("waiting for the keeper to stop")

    descriptor = None if is_wanted else lock(directory.path, 3 * LINGER_S)
    if descriptor is None:
        raise ConfigError(f"{directory.path} is in use; stop the applications and the keeper first")
    try:
        tell(f"copying {directory.member} to {copy.parent}")
        with storage_errors(copy.parent, "copy the member into TMPDIR"):
            shutil.copytree(directory.member, copy)
    finally:
        unlock(descriptor)


def _free_address() -> str:
    with socket.create_server((_LOOPBACK, 0)) as probe:
        return joined(_LOOPBACK, probe.getsockname()[1])


async def _back_up(
    options: PeersLogOptions, launch: Launch, section: StateMachineSection, arguments: Sequence[str]
) -> int:
    secret = Secret([new_line()])  # the copy must never talk to the old members
    with secret.pem_files([_LOOPBACK]) as files:
        async with program.running(launch, files) as etcd, Cluster(options, secret) as cluster:
            await _until_writable(cluster, launch, etcd)
            config_file = _write_config(options.name, launch, files, section)
            return await _run_backup(config_file, files, arguments)


async def _until_writable(cluster: Cluster, launch: Launch, etcd: Etcd) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_START_S):
            while not etcd.ended.done():
                with suppress(RpcError):
                    if await cluster.votes(launch.host):
                        await make_room(cluster, launch.host, launch.quota_bytes)
                        return
                await asyncio.sleep(_POLL_S)

    raise StorageError(
        f"the copy of this member does not start: {etcd.cause}. Try another surviving host, or "
        "seed the new cluster from a backup"
    )


def _write_config(name: str, launch: Launch, files: PemFiles, section: StateMachineSection) -> Path:
    """Write the configuration of a node on the copy into the copy's private directory.

    The state machine's options may be secrets, which every user could read in a command line.
    """
    prefix = quote(f"/{name}/")
    url = f"etcds://{launch.host}?prefix={prefix}&tls_ca={files.authorities}&tls_cert={files.own}"
    text = sections_to_toml({"state_machine": attrs.asdict(section), "log": {"url": url}})

    file = launch.data.parent / "node.toml"
    with storage_errors(file, "write"):
        file.write_text(text, encoding="utf-8")
    return file


async def _run_backup(config_file: Path, files: PemFiles, arguments: Sequence[str]) -> int:
    # The variables of the lost log would contradict the file, which has those of the state machine.
    replaced = ("DENGINE_SM__LOG__", "DENGINE_SM__STATE_MACHINE__")
    environment = {key: value for key, value in os.environ.items() if not key.startswith(replaced)}
    environment["TMPDIR"] = str(config_file.parent)

    target = str(config_file)
    command = [sys.executable, "-Pm", "dengine_sm.cli", "backup", "--json", "--target", target]
    process = await asyncio.create_subprocess_exec(
        *command,
        *arguments,
        env=environment,
        stdout=subprocess.PIPE,
        pass_fds=files,
        preexec_fn=signal_at_parent_death(signal.SIGINT),
    )
    printed, _ = await process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return int(json.loads(printed)["last_applied"])
