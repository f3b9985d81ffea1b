"""The servers and nodes that `cluster up` runs on this host."""

from __future__ import annotations

import json
import queue
import secrets
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from dengine_sm.config import (
    LogSection,
    NodeConfig,
    NodeSection,
    ServerSection,
    StateMachineSection,
    config_to_toml,
    load_config,
)
from dengine_sm.errors import ConfigError, DEngineError, StorageError
from dengine_sm.installation import install_command
from dengine_sm.platform import lock, signal_at_parent_death
from dengine_sm_nats.servers import monitor

_HOST = "127.0.0.1"
_SERVERS = 3
_STOP_S = 60.0
_POLL_S = 0.2

Event = dict[str, Any]


class LocalCluster:
    """Three servers and some nodes.

    Args:
        directory: keeps everything; the caller holds its lock.
        port: of the first node; all other ports follow.
    """

    def __init__(self, directory: Path, port: int) -> None:
        self._directory = directory
        self._port = port
        self._has_first_layout = (directory / "servers" / "cluster-name").exists() and not (
            directory / "server-0"
        ).exists()
        """Whether the servers of the first release are the only ones here."""
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._lines: queue.Queue[bytes] = queue.Queue()

    def start_servers(self) -> Iterator[Event]:
        """Start the servers, and yield their addresses."""
        configure = _configure_first_layout if self._has_first_layout else configure_server
        addresses = local_options(self._port)
        for number in range(_SERVERS):
            config = configure(self._directory, number, _SERVERS, self._port)
            self._servers[config.stem] = start_server(config)
            url, monitoring = addresses["servers"][number], addresses["monitoring"][number]
            yield {"event": "server", "name": config.stem, "url": url, "monitoring": monitoring}

    def start_node(self, backend: str | None, machine: str | None, *, as_json: bool) -> None:
        """Start the next node; without `as_json`, it prints by itself that it is ready."""
        name = f"node-{len(self._nodes) + 1}"
        file = self._configure_node(name, len(self._nodes), backend)
        run: list[str | Path] = [sys.executable, "-m", "dengine_sm.cli", "run", "--config", file]
        if machine is not None:
            run += ["--machine", machine]
        if as_json:
            self._nodes[name] = node = _spawn([*run, "--json"], subprocess.PIPE, None)
            threading.Thread(target=self._collect, args=[node.stdout], daemon=True).start()
        else:
            self._nodes[name] = spawn(run)

    def _configure_node(self, name: str, number: int, backend: str | None) -> Path:
        file, data_dir = self._directory / f"{name}.toml", self._directory / name
        if self._has_first_layout:
            data_dir.mkdir(exist_ok=True)
            file, data_dir = data_dir / "node.toml", data_dir / "data"
            if backend is None and file.exists():
                backend = load_config(file).state_machine.backend
        port = self._port + number + (30 if number >= 10 else 0)  # the servers have those between
        config = NodeConfig(
            node=NodeSection(name=name, data_dir=data_dir),
            state_machine=StateMachineSection(backend=backend or "file"),
            log=LogSection(engine="nats", options=dict(local_options(self._port))),
            server=ServerSection(listen=f"{_HOST}:{port}"),
        )
        file.write_text(config_to_toml(config))
        return file

    def _collect(self, output: IO[bytes]) -> None:
        with output:
            for line in output:
                self._lines.put(line)

    def events(self) -> Iterator[Event]:
        """Yield which nodes become ready, and which processes end.

        Raises:
            DEngineError: all nodes have ended; in a cluster without nodes, all servers.
        """
        what, needed = ("nodes", self._nodes) if self._nodes else ("servers", self._servers)
        starting, is_ready = len(self._nodes), False
        while needed:
            if not is_ready and not starting and (self._nodes or self._are_servers_healthy()):
                is_ready = True
                yield {"event": "ready", "directory": str(self._directory)}
            if event := self._next_ready_node():
                starting -= 1
                yield event
            for group in (self._servers, self._nodes):
                for name in [name for name, one in group.items() if one.poll() is not None]:
                    yield {"event": "ended", "name": name, "code": group.pop(name).returncode}
        raise DEngineError(f"all {what} have ended")

    def _are_servers_healthy(self) -> bool:
        addresses = local_options(self._port)["monitoring"]
        return all(monitor(one, "/healthz").get("status") == "ok" for one in addresses)

    def _next_ready_node(self) -> Event | None:
        try:
            line = self._lines.get(timeout=_POLL_S)
        except queue.Empty:
            return None
        with suppress(ValueError):
            match told := json.loads(line):
                case {"event": "ready", "node": name}:
                    return dict(told, event="node", name=name)
        sys.stderr.write(line.decode(errors="replace"))  # printed by the application
        return None

    def stop(self) -> None:
        """Stop the nodes first: they need the servers to finish."""
        for group in (self._nodes, self._servers):
            for process in group.values():
                process.terminate()
            for process in group.values():
                process.wait(_STOP_S)


def spawn(command: list[str | Path], log: Path | None = None) -> subprocess.Popen[bytes]:
    """Start a program; on Linux, it is killed when the calling thread ends.

    Args:
        command: with its arguments.
        log: takes its output, which else goes to this process's.
    """
    if log is None:
        return _spawn(command, None, None)
    with log.open("ab") as output:
        return _spawn(command, output.fileno(), output.fileno())


def _spawn(
    command: list[str | Path], stdout: int | None, stderr: int | None
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603 - our own command
        command,
        stdout=stdout,
        stderr=stderr,
        preexec_fn=signal_at_parent_death(signal.SIGKILL),
        start_new_session=True,  # Ctrl-C is for the parent, which stops them in order
    )


def configure_server(directory: Path, number: int, count: int, port: int) -> Path:
    """Write the configuration of one of `count` NATS servers; all its files are beside that."""
    directory.mkdir(parents=True, exist_ok=True)
    config = directory / f"server-{number}.conf"
    config.write_text(_server_config(config.with_suffix(""), "local", number, count, port))
    return config


def _configure_first_layout(directory: Path, number: int, count: int, port: int) -> Path:
    """Keep the names of server, cluster and account under which the first release stored data."""
    config = directory / "servers" / f"n{number}.conf"
    with config.with_name("lock").open("a") as file:
        try:
            lock(file.fileno(), is_shared=False)
        except BlockingIOError:
            text = f"{directory}: an earlier release runs a cluster there; stop it first"
            raise StorageError(text, path=directory) from None
    cluster = json.dumps(config.with_name("cluster-name").read_text().strip())
    user = f'{{ user: local, password: "{secrets.token_hex(16)}" }}'
    config.write_text(
        _server_config(config.with_suffix(""), cluster, number, count, port)
        + f"accounts {{ A {{ jetstream: enabled, users: [{user}] }} }}\nno_auth_user: local\n"
    )
    return config


def _server_config(store: Path, cluster: str, number: int, count: int, port: int) -> str:
    client, monitoring, route = (f"{_HOST}:{port + 10 * kind + number}" for kind in (1, 2, 3))
    routes = ", ".join(f'"nats://{_HOST}:{port + 30 + other}"' for other in range(count))
    text = f"""server_name: {store.name}
listen: "{client}"
http: "{monitoring}"
max_payload: 8MB
jetstream {{ store_dir: "{store}", max_file_store: 32GB, sync_interval: always }}
"""
    if count > 1:
        text += f'cluster {{ name: {cluster}, listen: "{route}", routes: [{routes}] }}\n'
    return text


def start_server(config: Path) -> subprocess.Popen[bytes]:
    """Start a NATS server.

    Raises:
        ConfigError: there is no program nats-server.
    """
    beside = Path(sys.executable).with_name("nats-server")
    program = beside if beside.exists() else shutil.which("nats-server")
    if program is None:
        install = install_command(plugin="nats", extra="server")
        raise ConfigError(f"no program nats-server; install it with: {install}")
    return spawn([program, "-c", config], config.with_suffix(".log"))


def local_options(port: int, count: int = _SERVERS) -> dict[str, list[str]]:
    """Return where the servers of `start_server` are, for `[log.options]`."""
    return {
        "servers": [f"nats://{_HOST}:{port + 10 + number}" for number in range(count)],
        "monitoring": [f"http://{_HOST}:{port + 20 + number}" for number in range(count)],
    }
