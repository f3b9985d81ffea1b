"""Runs the pods of the manifests in Docker, with their commands, mounts and security settings."""

import re
import shlex

import yaml
from containers.base_images import ROOT
from containers.engine import NO_EMPTY_LOG, commands, wait
from containers.stateful_set import StatefulSet, environment, expanded

MANIFESTS = [
    manifest
    for file in sorted(ROOT.glob("deploy/kubernetes*.yaml"))
    for manifest in yaml.safe_load_all(file.read_text())
]
KINDS = {one["kind"]: one for one in MANIFESTS}
STATEFUL_SET = KINDS["StatefulSet"]["spec"]
KEEPER = STATEFUL_SET["template"]["spec"]
JOB = KINDS["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
RESTORE = KINDS["Pod"]["spec"]
KEEPERS = [
    f"{KINDS['StatefulSet']['metadata']['name']}-{n}" for n in range(STATEFUL_SET["replicas"])
]
PROBE = shlex.join(KEEPER["containers"][0]["readinessProbe"]["exec"]["command"])
ARBITRARY_USER = "1000680000:0"
"""The first keeper has such an id as OpenShift assigns. The other pods have the image's user."""


def security_flags(pod):
    settings = pod["securityContext"] | pod["containers"][0]["securityContext"]
    flags = ["--group-add", str(settings.pop("fsGroup"))]
    flags += [f"--cap-drop={one}" for one in settings.pop("capabilities")["drop"]]
    flags += [f"--read-only={settings.pop('readOnlyRootFilesystem')}"]
    flags += [f"--security-opt=no-new-privileges={not settings.pop('allowPrivilegeEscalation')}"]

    assert settings == {
        "runAsNonRoot": True,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }, "only these settings need no flag"
    return flags


class Pods:
    def __init__(self, reader):
        self.reader = reader
        self.prefix = f"{reader.name}-"
        self.keepers = StatefulSet(self)
        self.volumes = set()
        self.is_founded = False
        reader.run(f"docker network create --internal {self.prefix}pods")

    def typed(self, line):
        return re.sub(r"kubectl exec (\S+) --", rf"docker exec {self.prefix}\1", line)

    def as_root(self, volumes, script):
        mounts = " ".join(f"-v {self.prefix}{one}:/volumes/{one}" for one in volumes)
        flags = f"--rm -i --network none -u 0 -w /volumes {mounts} --entrypoint sh"
        return f"docker run {flags} {self.reader.image} -ec {shlex.quote(script)}"

    def create_secret(self, line):
        """As the kubelet mounts it: root's file, which the pod's group may read, behind links."""
        pattern = r"(.*) \| kubectl create secret generic (\w+) --from-file=(\w+)=/dev/stdin"
        source, name, key = re.fullmatch(pattern, line).groups()
        [mode] = [one["secret"]["defaultMode"] for one in KEEPER["volumes"] if "secret" in one]
        script = f"""cd {name}; mkdir ..1; cat >..1/{key}; ln -s ..1 ..data; ln -s ..data/{key} .
            chgrp {KEEPER["securityContext"]["fsGroup"]} {key}; chmod {mode:o} {key}"""
        self.reader.run(f"{source} | {self.as_root([name], script)}")

    def format(self, *claims):
        """Make each volume like a new file system to which the kubelet has applied `fsGroup`."""
        script = f"""for one in *; do rm -rf $one/*; mkdir -m 770 $one/lost+found; done
            chgrp -R {KEEPER["securityContext"]["fsGroup"]} *; chmod 2775 *"""
        self.reader.run(self.as_root(claims, script))
        self.volumes.update(claims)

    def delete_volumes(self, *claims):
        self.reader.run("docker volume rm " + " ".join(self.prefix + one for one in claims))
        self.volumes.difference_update(claims)

    def mount_flags(self, pod, name):
        volumes = {one["name"]: one for one in pod["volumes"]}
        for mount in pod["containers"][0]["volumeMounts"]:
            path = mount["mountPath"]
            mode = "ro" if mount.get("readOnly") else "rw"
            match volumes.get(mount["name"]):
                case {"emptyDir": _}:
                    yield f"--tmpfs={path}:mode=777"
                case {"secret": {"secretName": source}} | {
                    "persistentVolumeClaim": {"claimName": source}
                }:
                    yield f"--volume={self.prefix}{source}:{path}:{mode}"
                case None:
                    assert (
                        mount["name"] == STATEFUL_SET["volumeClaimTemplates"][0]["metadata"]["name"]
                    )
                    yield f"--volume={self.prefix}{name}:{path}:{mode}"

    def run(self, pod, name, *flags, code=0, **changes):
        container = pod["containers"][0] | {"image": self.reader.image} | changes
        variables = environment(container, name, self.keepers.config)
        command = [expanded(one, variables) for one in container.get("command", ())]
        arguments = [expanded(one, variables) for one in container.get("args", ())]

        words = ["docker", "run", "--no-healthcheck", "--name", self.prefix + name, *flags]
        words += ["--network", f"{self.prefix}pods", "--hostname", name]
        words += [*security_flags(pod), *self.mount_flags(pod, name)]
        words += [f"--env={key}={value}" for key, value in variables.items()]
        if name == KEEPERS[0]:
            words += ["--user", ARBITRARY_USER]
        if command:
            words += ["--entrypoint", command.pop(0)]
        return self.reader.run(shlex.join([*words, container["image"], *command, *arguments]), code)

    def start_keeper(self, name, pod):
        if name not in self.volumes:
            self.format(name)
        self.run(pod, name, "-d", f"--network-alias={name}.{STATEFUL_SET['serviceName']}")

    def stop_keeper(self, name):
        """The keeper is PID 1, and has to obey SIGTERM by itself, unless it is still starting."""
        if self.is_founded:
            grace_s = KEEPER["terminationGracePeriodSeconds"]
            self.reader.run(f"docker stop -t {grace_s} {self.prefix}{name}")
            assert self.state(name)["ExitCode"] == 0
        self.delete(name)

    def crash(self, *names):
        self.delete(*names)
        for name in names:
            del self.keepers.templates[name]

    def state(self, name):
        return self.reader.inspect(self.prefix + name)["State"]

    def becomes_ready(self, name):
        def is_settled():
            is_ready = self.reader.attempt(self.probe(name)).returncode == 0
            return is_ready or not self.state(name)["Running"]

        return self.is_founded and wait(is_settled, name) and self.state(name)["Running"]

    def execute(self, command, repeats):
        run = self.reader.until_success if repeats else self.reader.run
        run(self.typed(command))

    def delete(self, *names):
        self.reader.run("docker rm -fv " + " ".join(self.prefix + one for one in names))

    def probe(self, name):
        return f"docker exec {self.prefix}{name} {PROBE}"

    def sell(self, *flags, code=0):
        """Run the shop as the guide says: like the backup job, and with a volume at `/data`."""
        image = self.reader.renamed("localhost/shop")
        flags = "--rm", f"--volume={self.prefix}cache:/data", *flags
        return self.run(JOB, "shop", *flags, code=code, image=image, command=[])

    def start(self):
        secret, apply, _, _ = commands("Start on Kubernetes")
        assert apply == "kubectl apply -f kubernetes-backups.yaml -f kubernetes.yaml"
        assert int(self.reader.inspect(self.reader.image)["Config"]["User"]) > 0  # runAsNonRoot

        self.create_secret(secret)
        self.format(*KEEPERS, "cache", KINDS["PersistentVolumeClaim"]["metadata"]["name"])
        self.keepers.start_with_a_mistake_and_correct_it()
        self.found()
        assert "2" in self.sell("--env=FIRST_START=true").splitlines()

    def found(self):
        status, found = map(self.typed, commands("Start on Kubernetes")[2:])
        code = self.reader.code(status)
        assert self.reader.attempt(self.probe(KEEPERS[0])).returncode != 0

        self.reader.run(found.replace("CODE", code))
        self.is_founded = True
        assert self.becomes_ready(KEEPERS[0])

    def back_up(self, code=0):
        self.run(JOB, "backup", "--rm", code=code)

    def lose_a_volume(self):
        self.crash("keeper-2")
        self.delete_volumes("keeper-2")
        self.keepers.reconcile()
        self.reader.until_shown(self.probe("keeper-2"), "peers remove")

        remove = "kubectl exec keeper-0 -- dengine-sm peers remove '$LOG' keeper-2.keeper"
        self.reader.run(self.typed(remove))
        self.reader.until_success(self.probe("keeper-2"))

    def lose_the_majority_and_salvage(self):
        survivor, *lost = KEEPERS
        not_private = "find /data -mindepth 1 -maxdepth 1 ! -name lost+found -perm /077"
        assert self.reader.run(f"docker exec {self.prefix}{survivor} {not_private}") == ""
        self.crash(*lost)
        self.keepers.stop(survivor)

        script = """dengine-sm peers salvage "$LOG" /tmp/shop.tar
            dengine-sm dump --target /tmp/shop.tar"""
        output = self.run(KEEPER, survivor, "--rm", command=["sh", "-ec", script], args=[])
        assert re.search(r'"sold".*\b2\b', output), output

    def seed(self, log="shop"):
        apply, listing, seed, _ = map(self.typed, commands("Restore on Kubernetes", 2))
        assert apply == "kubectl apply -f kubernetes-restore.yaml"
        variables = environment(RESTORE["containers"][0], "restore", self.keepers.config)
        url = variables["LOG"].replace("/shop", f"/{log}")

        self.run(RESTORE, "restore", "-d", env=[{"name": "LOG", "value": url}])
        [file] = re.findall(r"shop-\S+", self.reader.run(listing))
        self.reader.run(seed.replace("FILE", file))
        self.delete("restore")

    def lose_all_and_restore(self):
        self.is_founded = False
        self.keepers.follow("Restore on Kubernetes", 0)
        self.format(*KEEPERS, "cache")
        self.keepers.follow("Restore on Kubernetes", 1)
        self.found()
        assert NO_EMPTY_LOG in self.sell(code=1)
        self.back_up(code=3)

        self.seed()
        assert "4" in self.sell().splitlines()
