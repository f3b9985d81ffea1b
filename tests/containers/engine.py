"""A reader of the guide, whose images, containers, volumes and networks have unique names."""

import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import textwrap
from contextlib import contextmanager

from containers.base_images import ROOT, make_etcd_image, make_python_image
from support.polling import until
from support.shell import Shell

PAGES = "docs/operate/containers.md", "docs/operate/when-something-fails.md", "deploy/kubernetes.md"
GUIDE = "\n".join((ROOT / page).read_text() for page in PAGES)
COMPOSE = [path] if (path := os.environ.get("DOCKER_COMPOSE")) else ["docker", "compose"]
NO_EMPTY_LOG = "creating a log is forbidden"
NO_OUTER_DNS = "--dns 127.0.0.1 --dns-search . --dns-option timeout:1"
"""Docker would ask the host's resolver for the name of a stopped container."""


def why_unavailable():
    if sys.platform != "linux" or not shutil.which("docker") or not shutil.which("etcd"):
        return "needs Linux, Docker and etcd"
    if subprocess.run(["docker", "version"], capture_output=True).returncode:
        return "needs a running Docker engine"
    if subprocess.run([*COMPOSE, "ls"], capture_output=True).returncode:
        return "needs `docker compose`, or the path of Compose 2 or newer in DOCKER_COMPOSE"
    return ""


def blocks(heading, language="sh"):
    _, after = GUIDE.split(f"# {heading}\n")
    section = after.split("\n##")[0]
    found = re.findall(rf"^ *```{language}\n(.*?)^ *```", section, re.S | re.M)
    return [*map(textwrap.dedent, found)]


def commands(heading, block=0):
    lines = blocks(heading)[block].replace("\\\n", "").splitlines()
    return [line.partition("    # ")[0] for line in lines]


def wait(condition, what):
    """Each look starts a program. etcd 3.5 takes minutes to give up on a member's old address."""
    return until(condition, what, interval_s=1, timeout_s=300)


class Reader(Shell):
    def __init__(self, directory):
        self.name = f"dengine-test-{secrets.token_hex(4)}"
        self.last_attempt = ""
        self.image = self.renamed("localhost/dengine-sm")
        # Images inherit the label from their base, and containers from their image.
        self.label = f"dengine-test={self.name}"
        # BuildKit would leave a cache, which has no label.
        super().__init__(directory, directory, COMPOSE_PROJECT_NAME=self.name, DOCKER_BUILDKIT="0")
        self.variables.pop("COMPOSE_FILE", None)

    def renamed(self, text):
        text = text.replace("localhost/", f"localhost/{self.name}/")
        return text.replace("dengine-sm_default", f"{self.name}_default")

    def start(self, line, stderr=None):
        print("$", line)
        line = line.replace("docker compose", shlex.join(COMPOSE))
        line = line.replace("docker build", "docker build --force-rm --network none")
        line = line.replace("docker run", f"docker run --pull never {NO_OUTER_DNS}")
        return super().start(f"exec </dev/null; {line}", stderr)

    def attempt(self, line):
        with self.start(line, subprocess.STDOUT) as process:
            output, _ = process.communicate()
        self.last_attempt = output
        return subprocess.CompletedProcess(line, process.returncode, output)

    def expect(self, line, pattern, code=0):
        output = self.run(line, code)
        assert re.search(pattern, output, re.M), output

    def until_success(self, line):
        wait(lambda: self.attempt(line).returncode == 0, line)

    def until_shown(self, line, pattern):
        return wait(lambda: re.search(pattern, self.attempt(line).stdout), f"{pattern} in {line}")

    def code(self, status):
        return self.until_shown(status, r"peers found URL ([0-9a-f]{12})")[1]

    def inspect(self, name):
        return json.loads(self.run(f"docker inspect {name}"))[0]

    def until_healthy(self, container):
        self.until_shown("docker inspect -f '{{.State.Health.Status}}' " + container, "^healthy")

    def build(self):
        python = self.renamed("localhost/python")
        etcd = self.renamed("localhost/etcd")
        make_python_image(python, self.label)
        make_etcd_image(etcd, self.label)

        build, enter = map(self.renamed, commands("A cluster in containers"))
        bases = f"--build-arg PYTHON_IMAGE={python} --build-arg ETCD_IMAGE={etcd}"
        self.run(f"cd {shlex.quote(str(ROOT))}; {build} {bases}; {enter}; test -f compose.yaml")

    def build_shop(self):
        heading = "Run your application"
        peers = (ROOT / "docs/operate/peers.md").read_text()
        shop = re.search(r"```py\n([^`]*?)^with connect", peers, re.S | re.M)[1]

        folder = self.directory / "shop"
        folder.mkdir()
        (folder / "shop.py").write_text(shop + blocks(heading, "py")[0])
        (folder / "shop.py").chmod(0o644)
        (folder / "Dockerfile").write_text(self.renamed(blocks(heading, "dockerfile")[0]))
        self.run(self.renamed(commands(heading)[0]))

    @contextmanager
    def cleaning_up(self):
        """Remove this reader's containers, volumes and networks; print the logs at a failure."""
        containers = f"docker ps -aq --filter label={self.label}"
        try:
            yield
        except BaseException:
            print(self.last_attempt)
            print(self.attempt(f"{containers} | xargs -rtn1 docker logs --tail 25").stdout)
            raise
        finally:
            self.run(f"{containers} | xargs -r docker rm -fv")
            for kind in ("volume", "network"):
                self.run(f"docker {kind} ls -qf name={self.name} | xargs -r docker {kind} rm")

    def remove_images(self):
        self.run(f"docker image prune -af --filter label={self.label}")
