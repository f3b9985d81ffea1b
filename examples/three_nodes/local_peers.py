"""Three hosts on loopback that form their own cluster, and outlast a kill of one of them.

As in production, each host runs a node, and beside it the keeper of its part of the log.
"""

import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from local_cluster import free_ports

from dengine_sm import ReadConsistency
from dengine_sm.client import BlockingClient

DENGINE_SM = [sys.executable, "-Pm", "dengine_sm.cli"]
CONFIG = """
node.data_dir = '{directory}/node'
server.listen = '{address}'
state_machine.backend = '{backend}'
log.url = '{url}'
"""


class Host:
    """The files and processes of one host."""

    def __init__(self, number: int, root: Path, port: int, backend: str) -> None:
        self.name = f"host-{number + 1}"
        self._address = f"127.0.0.1:{port + number}"
        self._processes: list[subprocess.Popen[bytes]] = []

        directory = root / self.name
        (directory / "log").mkdir(parents=True)
        peers = [f"127.0.0.1:{port + offset}" for offset in (10, 20, 30)]
        url = f"peers://{','.join(peers)}/orders?secret_file={root}/secret"
        self.member_url = f"{url}&data={directory}/log&me={peers[number]}"

        self._config = directory / "node.toml"
        self._config.write_text(
            CONFIG.format(directory=directory, address=self._address, backend=backend, url=url)
        )

    def start(self) -> None:
        """Start the keeper and the node, with their data if they have any."""
        keeper = ["peers", "member", self.member_url]
        node = ["run", "--config", str(self._config), "--log-level", "error"]
        for words in (keeper, node):
            self._processes.append(subprocess.Popen([*DENGINE_SM, *words], stdout=subprocess.PIPE))

    def wait_ready(self) -> None:
        """Wait until the node has caught up with the log."""
        output = self._processes[-1].stdout
        if not (output and output.readline().startswith(b"ready")):
            raise SystemExit(f"{self.name} did not start; see the errors above")

    def kill(self) -> None:
        """End the node and the keeper as a crash would."""
        while self._processes:
            with self._processes.pop() as process:
                process.kill()

    def write(self, orders: range) -> None:
        """Store some orders through this host."""
        with BlockingClient(self._address, timeout_s=60) as client:
            for number in orders:
                client.put(b"order/%d" % number, b"paid")
        print(f"{self.name} has written {len(orders)} orders")

    def show(self, orders: range) -> None:
        """Count the orders in this host's own database, without asking the other hosts."""
        own = ReadConsistency.EVENTUAL
        with BlockingClient(self._address, timeout_s=60) as client:
            values = [client.get(b"order/%d" % number, consistency=own) for number in orders]
            backend = client.status()["backend"]
        print(f"{self.name} has {values.count(b'paid')} orders in {backend}")


def run(*words: str) -> None:
    """Run a command of `dengine-sm`, and exit if it fails."""
    if code := subprocess.run([*DENGINE_SM, *words], stdout=subprocess.DEVNULL).returncode:
        raise SystemExit(code)


def demonstrate(backend: str) -> None:
    """Write, kill a host, write more, and let that host catch up."""
    for number in (signal.SIGINT, signal.SIGTERM):  # an exit also ends the hosts
        signal.signal(number, lambda received, _: sys.exit(128 + received))

    run("check", backend)

    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        port = free_ports()
        hosts = [Host(number, Path(root), port, backend) for number in range(3)]
        run("peers", "init", hosts[0].member_url)

        for host in hosts:
            stack.callback(host.kill)
            host.start()
        for host in hosts:
            host.wait_ready()

        first, second, _ = hosts
        first.write(range(50))
        first.show(range(100))

        first.kill()
        print(f"{first.name} was killed")
        second.write(range(50, 100))

        first.start()
        first.wait_ready()
        print(f"{first.name} is back")
        first.show(range(100))
