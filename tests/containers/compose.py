"""The guide's steps with `deploy/compose.yaml`, and faults while a client writes."""

import itertools
import re
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, contextmanager, suppress

import yaml
from containers.base_images import ROOT
from containers.engine import NO_EMPTY_LOG, blocks, commands
from support.cli import cli
from support.polling import until

from dengine_sm.client import BlockingClient
from dengine_sm.errors import ClientError

KEEPERS = ["keeper1", "keeper2", "keeper3"]
SERVICES = [*KEEPERS, "node"]
TOOL = "docker compose exec keeper1 dengine-sm"
STATUS = f"{TOOL} peers status '$LOG'"
ISOLATION = {
    "services": {
        one: {"dns": "127.0.0.1", "dns_search": ".", "dns_opt": ["timeout:1"]} for one in SERVICES
    },
    "networks": {
        "default": {"driver_opts": {"com.docker.network.bridge.enable_ip_masquerade": "false"}}
    },
}


class Compose:
    def __init__(self, reader, port):
        self.reader = reader
        self.address = f"127.0.0.1:{port}"
        self.network = f"{reader.name}_default"
        self.acknowledged = []
        self.numbers = itertools.count()

        text = reader.renamed((ROOT / "deploy/compose.yaml").read_text())
        (reader.directory / "compose.yaml").write_text(text.replace("127.0.0.1:9081", self.address))
        (reader.directory / "compose.override.yaml").write_text(yaml.safe_dump(ISOLATION))

    def container(self, service):
        return f"{self.reader.name}-{service}-1"

    def leader(self):
        return self.reader.until_shown(STATUS, r"(?m)^(keeper\d)\S*\s+leader")[1]

    def wipe(self, *services):
        self.reader.run("docker rm -f " + " ".join(map(self.container, services)))
        self.reader.run("docker volume rm " + " ".join(f"{self.reader.name}_{s}" for s in services))
        self.reader.run("docker compose up -d")

    @contextmanager
    def writing(self):
        is_done = threading.Event()

        def write():
            with BlockingClient(self.address) as client:
                while not is_done.wait(0.1):
                    key = f"key/{next(self.numbers)}"
                    with suppress(ClientError):
                        client.put(key.encode(), b"1")
                        self.acknowledged.append(key)

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                self.until_written()
                yield
            finally:
                is_done.set()
                writer.result()

    def until_written(self):
        before = len(self.acknowledged)
        until(lambda: len(self.acknowledged) > before + 3, "further writes")

    def check_writes(self):
        """A node without a cache reads them too, because RocksDB could hide a loss in the log."""
        in_log = self.reader.run(f"{TOOL} dump --target '$LOG'")
        with BlockingClient(self.address) as client:
            served = [key.decode() for one in client.scan_pages(b"key/") for key, _ in one.entries]

        assert {*self.acknowledged} <= {*re.findall(r"key/\d+", in_log)}
        assert {*self.acknowledged} <= {*served}

    def start(self):
        secret, up = commands("Start with Compose")
        status, found = commands("Start with Compose", 1)
        self.reader.run(secret)
        self.reader.run(up)
        self.first_found = found.replace("CODE", self.reader.code(status))
        self.reader.run(self.first_found)

        put, up = commands("Start with Compose", 2)
        self.reader.until_success(put)
        self.reader.expect("docker compose exec node dengine-sm status", "rocksdb")
        assert self.address == self.reader.run(f"docker port {self.container('node')} 9081")
        self.reader.run(up)
        self.reader.expect("docker compose exec node dengine-sm get greeting", "^hello$")
        assert "all users may read" not in self.reader.run("docker compose logs")

    def run_shop(self):
        first = self.reader.renamed(commands("Run your application")[1])
        later = first.replace("-e FIRST_START=true", "")

        self.reader.expect(later, NO_EMPTY_LOG, code=1)
        self.reader.expect(first, "^2$")
        self.reader.expect(later, "^4$")

    def switch_to_a_new_backend(self):
        heading = "Run your own backend"
        project = self.reader.directory / "dengine-sm-mine"
        with chdir(self.reader.directory):
            cli("new", "mine", "--engine")
        (project / "Dockerfile").write_text(self.reader.renamed(blocks(heading, "dockerfile")[0]))

        file = self.reader.directory / "compose.yaml"
        image = self.reader.renamed("image: localhost/my-node")
        text = file.read_text().replace("hostname: node", f"hostname: node\n    {image}")
        file.write_text(text.replace("rocksdb", "mine"))

        for line in commands(heading):
            self.reader.run(self.reader.renamed(line).replace("PROJECT", project.name))
        self.reader.expect("docker compose exec node dengine-sm status", r"\bmine\b")

    def go_down_and_up(self):
        self.reader.run("docker compose down")
        self.reader.run("docker compose up -d")
        self.until_written()

    def kill(self, *services):
        self.reader.run("docker kill " + " ".join(map(self.container, services)))
        if "node" not in services:
            self.until_written()

        self.reader.run("docker compose up -d")
        self.reader.until_success(STATUS)
        self.until_written()

    def cut(self, keeper):
        container = self.container(keeper)
        probe = shlex.join(self.reader.inspect(container)["Config"]["Healthcheck"]["Test"][1:])

        self.reader.run(f"docker network disconnect {self.network} {container}")
        routes = self.reader.run(f"docker exec {container} cat /proc/net/route")
        assert routes.splitlines()[1:] == [], routes
        self.until_written()
        assert self.reader.attempt(f"docker exec {container} {probe}").returncode != 0

        # Another container takes the keeper's address meanwhile.
        other = f"--network {self.network} --no-healthcheck --entrypoint sleep {self.reader.image}"
        self.reader.run(f"docker run -d --name {container}-other {other} infinity")
        self.reader.run(f"docker network connect --alias {keeper} {self.network} {container}")
        self.reader.run(f"docker rm -fv {container}-other")
        self.reader.until_success(f"docker exec {container} {probe}")

    def lose_a_volume(self):
        self.wipe("keeper3")
        self.until_written()
        self.reader.until_shown(STATUS, "peers remove")

        _, remove = commands("A member's disk or host is lost")
        self.reader.run(remove)
        self.reader.until_success(STATUS)

    def upgrade(self):
        image = self.reader.image
        self.reader.run(f"printf 'FROM {image}\\nENV RELEASE=2' | docker build -t {image} -")

        self.reader.run(*commands("Upgrade"))

        for service in SERVICES:
            container = self.reader.inspect(self.container(service))
            assert "RELEASE=2" in container["Config"]["Env"]
            assert container["State"]["Health"]["Status"] == "healthy"
        self.until_written()

    def back_up(self):
        self.reader.run(*commands("Back up"))
        return max(self.reader.directory.glob("private/kv-*.tar"))

    def salvage(self):
        for line in commands("Salvage in Compose"):
            self.reader.run(line)
        return "private/salvaged-kv.tar"

    def lose_all_and_restore(self, lost, file):
        stop, start, status, found, seed, up = commands("Restore in Compose")

        self.wipe(*lost)
        self.reader.run(stop)
        self.reader.run(start)
        code = self.reader.code(status)
        self.reader.run(self.first_found, code=5)

        self.reader.run(found.replace("CODE", code))
        self.reader.expect("docker compose run --rm node", NO_EMPTY_LOG, code=4)
        self.reader.run(seed.replace("FILE", str(file)))
        self.reader.run(up)
        self.reader.run("docker compose exec node dengine-sm put restored yes")
