"""PostgreSQL servers on the loopback interface, for trying and testing; not for production."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from dengine_sm.errors import ConfigError, DEngineError
from dengine_sm.plugin_support import signal_at_parent_death

_START_S = 60.0


def programs() -> Path:
    """Return the directory of the server's programs, or raise `ConfigError`."""
    installed = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    initdb = shutil.which("initdb") or max(
        installed, key=lambda path: float(path.parts[-3]), default=""
    )
    if not initdb:
        raise ConfigError("PostgreSQL is not installed; on Debian: apt-get install postgresql")
    return Path(initdb).resolve().parent


def _environment() -> dict[str, str]:
    """Return the environment without the `PG*` variables, which describe the user's servers."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PG")}


class LocalServer:
    """One server, which ends with this process.

    Args:
        directory: holds its data and log. Under root, the server runs as `nobody`, who has to be
            able to reach the directory.
        port: its port on 127.0.0.1.
    """

    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.port = port
        self.process: subprocess.Popen[bytes] | None = None
        self._programs = programs()
        self._account: dict[str, Any] = {}
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            user = pwd.getpwnam("nobody")
            self._account = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            self._check_reachable()
            os.chown(directory, user.pw_uid, user.pw_gid)

    def _check_reachable(self) -> None:
        for parent in reversed(self.directory.resolve().parents):
            if subprocess.call(["/bin/test", "-x", parent], **self._account):  # noqa: S603 - fixed
                with suppress(OSError):
                    self.directory.rmdir()
                raise ConfigError(
                    f"PostgreSQL refuses to run as root, so it runs as 'nobody', who cannot enter "
                    f"{parent}; choose a directory elsewhere, such as "
                    "--dir /var/tmp/dengine-cluster, or run as another user"
                )

    def _write_secret(self, name: str, text: str) -> None:
        path = self.directory / name
        path.unlink(missing_ok=True)
        with open(path, "x", opener=partial(os.open, mode=0o600)) as file:
            file.write(text)
            os.fchown(file.fileno(), self._account.get("user", -1), self._account.get("group", -1))

    @property
    def password(self) -> str:
        """The password of the superuser `dengine`."""
        return (self.directory / "password").read_text()

    def dsn(self, *others: LocalServer) -> str:
        """Return the connection string of this server and its standbys."""
        hosts = ",".join(f"127.0.0.1:{server.port}" for server in (self, *others))
        return f"postgresql://dengine:{self.password}@{hosts}/postgres"

    def _run(self, program: str, *arguments: str) -> str:
        environment = _environment() | {"PGHOST": "127.0.0.1", "PGPORT": str(self.port)}
        environment |= {"PGUSER": "dengine", "PGPASSWORD": self.password, "PGDATABASE": "postgres"}
        result = subprocess.run(  # noqa: S603 - our own command
            [self._programs / program, *arguments],
            cwd=self.directory,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            **self._account,
        )
        if result.returncode:
            raise DEngineError(f"{self.directory}: {program} has failed: {result.stderr.strip()}")
        return str(result.stdout).strip()

    def sql(self, *statements: str) -> str:
        """Run statements as the superuser, and return their output."""
        return self._run(
            "psql", "-XAtq", "-vON_ERROR_STOP=1", *(f"-c{statement}" for statement in statements)
        )

    def create(self, primary: LocalServer | None = None) -> None:
        """Create this server's data directory, unless it exists.

        With a running `primary`, the data is copied from there for a standby. Otherwise the
        database is new.
        """
        if (self.directory / "data" / "PG_VERSION").exists():
            return

        self._write_secret("password", primary.password if primary else secrets.token_hex())
        shutil.rmtree(self.directory / "new", ignore_errors=True)  # left by an interrupted run
        if primary is None:
            login = "-U", "dengine", "-A", "password", "--pwfile=password"
            self._run("initdb", "-D", "new", *login, "--no-sync", "--no-locale", "-E", "UTF8")
        else:
            copy = "-D", "new", "-R", "--no-sync", "--checkpoint=fast", "--no-manifest"
            self._run("pg_basebackup", *copy, f"--port={primary.port}")
        (self.directory / "new").rename(self.directory / "data")

    def following(self, primary: LocalServer) -> str:
        """Return the setting `primary_conninfo` with which this standby follows `primary`.

        The setting has the primary's present port. The password is not in it, but in a file that
        this method writes.
        """
        self._write_secret("passfile", f"*:*:*:*:{self.password}")
        return f"host=127.0.0.1 port={primary.port} user=dengine passfile=../passfile"

    def start(self, **settings: str) -> None:
        """Start the server, and wait until it takes connections."""
        given = {"listen_addresses": "127.0.0.1", "port": self.port, "unix_socket_directories": ""}
        options = [f"--{name}={value}" for name, value in (given | settings).items()]
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(  # noqa: S603 - our own command
                [self._programs / "postgres", "-D", "data", *options],
                cwd=self.directory,
                env=_environment(),
                stdout=log,
                stderr=log,
                preexec_fn=signal_at_parent_death(signal.SIGQUIT),
                start_new_session=True,
                **self._account,
            )

        deadline_s = time.monotonic() + _START_S
        while self.process.poll() is None and time.monotonic() < deadline_s:
            # Check the pid file and not the port, which another server may have.
            with suppress(OSError):
                pid, *lines = (self.directory / "data/postmaster.pid").read_text().split("\n")
                if pid == str(self.process.pid) and "ready" in map(str.strip, lines):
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
        """Promote this standby to the primary, and wait until that is done."""
        self._run("pg_ctl", "promote", "-D", "data", "--wait")

    def send(self, number: signal.Signals) -> None:
        """Send a signal to all of the server's processes, as when its host dies or is frozen.

        For SIGSTOP and SIGKILL, return only when all these processes have stopped or ended.
        """
        assert self.process is not None
        with suppress(psutil.Error):
            parent = psutil.Process(self.process.pid)
            parent.suspend()  # so that it starts no more children
            _wait_for_status(parent, psutil.STATUS_STOPPED)
            processes = [*parent.children(), parent]
            for process in processes:
                with suppress(psutil.Error):
                    process.send_signal(number)

            if number == signal.SIGSTOP:
                for process in processes:
                    _wait_for_status(process, psutil.STATUS_STOPPED)
            elif number == signal.SIGKILL:
                # A new server refuses to start while an old process has its shared memory.
                for process in processes:
                    _wait_for_status(process, psutil.STATUS_ZOMBIE)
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


def _wait_for_status(process: psutil.Process, status: str) -> None:
    """Return when a process has a status, or has ended."""
    deadline_s = time.monotonic() + _START_S
    with suppress(psutil.Error):
        while process.status() not in (status, psutil.STATUS_ZOMBIE):
            if time.monotonic() > deadline_s:
                raise DEngineError(f"process {process.pid} is not {status} after {_START_S:g} s")
            time.sleep(0.001)


class LocalPair:
    """A primary and its synchronous standby, which `cluster up` runs through `LocalServers`."""

    def __init__(self, directory: Path, port: int) -> None:
        programs()
        self._directory = directory
        self._port = port
        self._servers: list[LocalServer] = []

    def start(self) -> Iterator[tuple[subprocess.Popen[bytes], Mapping[str, str]]]:
        """Start the primary, then the standby."""
        if os.getuid() == 0 and {path.name for path in self._directory.iterdir()} <= {"LOCK"}:
            # The servers run as `nobody`, who has to enter the directory. The files in it will have
            # private permissions of their own.
            self._directory.chmod(0o711)

        for port, name in enumerate(("primary", "standby"), self._port + 10):
            primary = next(iter(self._servers), None)
            server = LocalServer(self._directory / name, port)
            self._servers.append(server)
            server.create(primary)
            if primary is None:
                server.start(synchronous_standby_names="*", wal_keep_size="64MB")
            else:
                server.start(primary_conninfo=server.following(primary))

            assert server.process is not None
            url = f"postgresql://dengine@127.0.0.1:{port}/postgres"
            yield server.process, {"name": name, "url": url}

    def options(self) -> Mapping[str, Any]:
        """Return the connection string, with the password."""
        primary, standby = self._servers
        return {"dsn": f"{primary.dsn(standby)}?sslmode=disable"}

    def is_ready(self) -> bool:
        """Tell whether the standby confirms commits."""
        with suppress(DEngineError):
            return self._servers[0].sql("SELECT sync_state FROM pg_stat_replication") == "sync"
        return False

    def stop(self) -> None:
        """Stop both servers, the primary first, so that it sends the standby all that it has."""
        for server in self._servers:
            server.stop()
