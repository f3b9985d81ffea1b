"""PostgreSQL servers on the loopback interface, for trying and testing; not for production."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from dengine_sm.errors import ConfigError, DEngineError
from dengine_sm.platform import signal_at_parent_death

_START_S = 60.0


def programs() -> Path:
    """Return the directory of the server's programs, or raise `ConfigError`."""
    installed = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    found = shutil.which("initdb") or max(
        installed, key=lambda one: float(one.parts[-3]), default=""
    )
    if not found:
        raise ConfigError("PostgreSQL is not installed; on Debian: apt-get install postgresql")
    return Path(found).resolve().parent


class LocalServer:
    """One server, which ends with this process.

    Args:
        directory: for its data and log. Root runs it as `nobody`, who has to reach the directory.
        port: on 127.0.0.1.
    """

    def __init__(self, directory: Path, port: int) -> None:
        self.directory, self.port = directory, port
        self.process: subprocess.Popen[bytes] | None = None
        self._programs = programs()
        self._account: dict[str, Any] = {}
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            user = pwd.getpwnam("nobody")
            self._account = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            os.chown(directory, user.pw_uid, user.pw_gid)

    @property
    def password(self) -> str:
        """Of the superuser `dengine`."""
        return (self.directory / "password").read_text()

    def dsn(self, *others: LocalServer) -> str:
        """Return the connection string of this server and its standbys."""
        hosts = ",".join(f"127.0.0.1:{one.port}" for one in (self, *others))
        return f"postgresql://dengine:{self.password}@{hosts}/postgres"

    def _run(self, program: str, *arguments: str) -> str:
        environment = os.environ | {"PGHOST": "127.0.0.1", "PGPORT": str(self.port)}
        environment |= {"PGUSER": "dengine", "PGPASSWORD": self.password, "PGDATABASE": "postgres"}
        done = subprocess.run(  # noqa: S603 - our own command
            [self._programs / program, *arguments],
            cwd=self.directory,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            **self._account,
        )
        if done.returncode:
            raise DEngineError(f"{self.directory}: {program} has failed: {done.stderr.strip()}")
        return str(done.stdout).strip()

    def sql(self, *statements: str) -> str:
        """Run statements as the superuser, and return their output."""
        return self._run("psql", "-XAtq", "-vON_ERROR_STOP=1", *(f"-c{one}" for one in statements))

    def create(self, primary: LocalServer | None = None) -> None:
        """Make a new database, or a standby of a running one; do nothing if there is one."""
        if (self.directory / "data" / "PG_VERSION").exists():
            return
        (self.directory / "password").write_text(
            primary.password if primary else secrets.token_hex()
        )
        if primary is None:
            login = "-U", "dengine", "-A", "password", "--pwfile=password"
            self._run("initdb", "-D", "data", *login, "--no-sync", "--no-locale", "-E", "UTF8")
        else:
            copy = "-D", "data", "-R", "--no-sync", "--checkpoint=fast", "--no-manifest"
            self._run("pg_basebackup", *copy, f"--port={primary.port}")

    def start(self, **settings: str) -> None:
        """Start the server, and wait until it takes connections."""
        given = {"listen_addresses": "127.0.0.1", "port": self.port, "unix_socket_directories": ""}
        options = [f"--{name}={value}" for name, value in (given | settings).items()]
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(  # noqa: S603 - our own command
                [self._programs / "postgres", "-D", "data", *options],
                cwd=self.directory,
                stdout=log,
                stderr=log,
                preexec_fn=signal_at_parent_death(signal.SIGQUIT),
                start_new_session=True,
                **self._account,
            )
        deadline_s = time.monotonic() + _START_S
        while self.process.poll() is None and time.monotonic() < deadline_s:
            with suppress(DEngineError):
                self._run("pg_isready")
                return
            time.sleep(0.02)
        self.stop()
        reason = (self.directory / "log").read_text(errors="replace")[-500:].strip()
        raise DEngineError(f"PostgreSQL has not started in {self.directory}: {reason}")

    def require_standby(self, is_required: bool = True) -> None:
        """Let commits wait for one standby, or for none."""
        names = "*" if is_required else ""
        self.sql(
            f"ALTER SYSTEM SET synchronous_standby_names = '{names}'", "SELECT pg_reload_conf()"
        )

    def promote(self) -> None:
        """Make a standby the primary; return when it is."""
        self._run("pg_ctl", "promote", "-D", "data", "--wait")

    def send(self, number: signal.Signals) -> None:
        """Send a signal to all its processes, as when its host dies or is frozen."""
        assert self.process is not None
        with suppress(psutil.Error):
            parent = psutil.Process(self.process.pid)
            parent.suspend()  # so that it starts no more
            processes = [*parent.children(), parent]
            for one in processes:
                with suppress(psutil.Error):
                    one.send_signal(number)
            if number == signal.SIGKILL:
                self.process.wait()

    def stop(self) -> None:
        """Stop the server, unless it has ended."""
        if self.process is not None and self.process.poll() is None:
            self.send(signal.SIGCONT)
            self.process.send_signal(signal.SIGINT)
            try:
                self.process.wait(_START_S)
            except subprocess.TimeoutExpired:
                self.send(signal.SIGKILL)
