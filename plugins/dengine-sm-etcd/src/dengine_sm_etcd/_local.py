"""etcd members on the loopback interface, for trying and testing; not for production."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from dengine_sm.errors import ConfigError
from dengine_sm.plugin_support import signal_at_parent_death

_HOST = "127.0.0.1"
_STOP_S = 10.0


def program() -> str:
    """Return the path of etcd, or raise `ConfigError`."""
    if path := shutil.which("etcd"):
        return path
    raise ConfigError("etcd is not installed; on Debian: apt-get install etcd-server")


class LocalCluster:
    """The `LocalServers` of this log: members that end with this process.

    Args:
        directory: for their data and logs.
        port: the members' ports for clients begin at `port + 10`, and those for Raft at
            `port + 20`.
        size: how many members there are.
        flags: more arguments of etcd; they override the flags that `start_member` sets itself.
    """

    def __init__(
        self, directory: Path, port: int, size: int = 3, flags: Sequence[str] = ()
    ) -> None:
        self._program = program()
        self.directory = directory
        self.flags = [*flags]

        self.names = [f"etcd-{number + 1}" for number in range(size)]
        self.ports = [port + 10 + number for number in range(size)]
        self.peer_ports = [port + 20 + number for number in range(size)]
        self.peer_urls = [f"http://{_HOST}:{peer_port}" for peer_port in self.peer_ports]
        """Where the members reach each other; a test may put proxies there."""
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start_member(self, number: int, *flags: str) -> subprocess.Popen[bytes]:
        """Start one member, with its data if it has any."""
        name = self.names[number]
        url = f"http://{_HOST}:{self.ports[number]}"
        settings = {
            "name": name,
            "data-dir": self.directory / name,
            "listen-client-urls": url,
            "advertise-client-urls": url,
            "listen-peer-urls": f"http://{_HOST}:{self.peer_ports[number]}",
            "initial-advertise-peer-urls": self.peer_urls[number],
            "initial-cluster": ",".join(map("{}={}".format, self.names, self.peer_urls)),
            "auto-compaction-retention": "1m",
            "pre-vote": "true",
            "logger": "zap",
        }
        arguments = [f"--{flag}={value}" for flag, value in settings.items()]

        # Leave out the ETCD_ variables. etcd refuses a variable whose flag is also given, and the
        # variables are meant for the user's other etcd servers.
        environment = {
            key: value
            for key, value in os.environ.items()
            if not key.startswith("ETCD_") or key == "ETCD_UNSUPPORTED_ARCH"
        }

        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[number] = process = subprocess.Popen(  # noqa: S603 - our own command
                [self._program, *arguments, *self.flags, *flags],
                env=environment,
                stdout=log,
                stderr=log,
                preexec_fn=signal_at_parent_death(signal.SIGKILL),
                start_new_session=True,
            )

        return process

    def start(self) -> Iterator[tuple[subprocess.Popen[bytes], Mapping[str, str]]]:
        """Start all members."""
        port_file = self.directory / "etcd-peer-port"
        if port_file.exists():  # each member has stored the others' addresses, so the ports stay
            first_port = int(port_file.read_text())
            if first_port != self.peer_ports[0]:
                raise ConfigError(
                    f"the etcd members in {self.directory} keep their ports; start them with "
                    f"--port {first_port - 20}, or use another --dir"
                )

        for number, name in enumerate(self.names):
            process = self.start_member(number)
            yield process, {"name": name, "url": f"http://{_HOST}:{self.ports[number]}"}

        port_file.write_text(str(self.peer_ports[0]))

    def options(self) -> Mapping[str, Any]:
        """Return the `[log.options]` with which a node reaches these members."""
        return {"endpoints": [f"{_HOST}:{port}" for port in self.ports]}

    def ask(self, number: int, path: str, **request: Any) -> dict[str, Any]:
        """Call a member's HTTP gateway; return an empty dict if the call fails."""
        connection = HTTPConnection(_HOST, self.ports[number], timeout=2)
        with suppress(OSError, HTTPException, ValueError), closing(connection):
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            response = connection.getresponse()
            if response.status == 200:
                return dict(json.load(response))
        return {}

    def leader(self) -> int | None:
        """Return the number of the member that leads, if one does."""
        for number in range(len(self.names)):
            status = self.ask(number, "maintenance/status")
            if status and status.get("leader") == status["header"]["member_id"]:
                return number
        return None

    def is_ready(self) -> bool:
        """Tell whether all members answer a linearizable read."""
        return all(self.ask(number, "kv/range", key="AA==") for number in range(len(self.names)))

    def kill(self, number: int) -> None:
        """End a member as a crash would."""
        self.processes[number].kill()
        self.processes[number].wait()

    def stop(self) -> None:
        """End the members one after the other.

        If all stopped at once, the leader would wait for its followers.
        """
        for number, process in self.processes.items():
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
            self.kill(number)
