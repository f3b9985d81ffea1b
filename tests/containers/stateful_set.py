"""A model of Kubernetes' controller of a StatefulSet, and the guide's steps that rely on it.

`test_rollouts.py` compares the model with what the real controller did.
"""

import re

import yaml
from containers.base_images import ROOT
from containers.engine import blocks

FILE = (ROOT / "deploy/kubernetes.yaml").read_text()
APPLY = "kubectl apply -f kubernetes.yaml"
SIZES = {"three": 3, "five": 5}


def names(count):
    return [f"keeper-{number}" for number in range(count)]


def with_hosts(text, count):
    hosts = ",".join(f"{name}.keeper" for name in names(count))
    return re.sub(r"keeper-0\.keeper(,keeper-\d\.keeper)+", hosts, text)


def with_replicas(text, count):
    return re.sub(r"replicas: \d", f"replicas: {count}", text)


def environment(container, pod_name, config):
    variables = {}
    for one in container["env"]:
        match one:
            case {"value": text}:
                value = expanded(text, variables)
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                value = config[name][key]
            case _:
                assert one["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
                value = pod_name
        variables[one["name"]] = value
    return variables


def expanded(text, variables):
    """Kubernetes replaces `$(NAME)` if it knows the name, and `$$` with `$`."""
    known = {f"$({name})": value for name, value in variables.items()} | {"$$": "$"}
    return re.sub(r"\$\$|\$\(\w+\)", lambda match: known.get(match[0], match[0]), text)


class StatefulSet:
    """Decides which pods run; `kubelet` runs them."""

    def __init__(self, kubelet):
        self.kubelet = kubelet
        self.templates = {}
        """The template from which each running pod was made."""
        self.restarts = 0

    def apply(self, text):
        self.text = text
        manifests = [*yaml.safe_load_all(text)]
        [spec] = [one["spec"] for one in manifests if one["kind"] == "StatefulSet"]
        assert (spec["podManagementPolicy"], spec.get("updateStrategy")) == ("Parallel", None)

        maps = [one for one in manifests if one["kind"] == "ConfigMap"]
        self.config = {one["metadata"]["name"]: one["data"] for one in maps}
        self.pod = spec["template"]["spec"]
        self.replicas = spec["replicas"]
        self.reconcile()

    @property
    def template(self):
        return self.pod, self.restarts

    def reconcile(self):
        """Scale at once. Then update from the last pod down, but pass no pod that is not ready."""
        wanted = names(self.replicas)
        self.stop(*sorted(self.templates.keys() - wanted))
        self.start(*(one for one in wanted if one not in self.templates))

        for name in reversed(wanted):
            if not self.outdated():
                return
            if name in self.outdated():
                self.stop(name)
                self.start(name)
            if not self.kubelet.becomes_ready(name):
                return

    def outdated(self):
        return [name for name, template in self.templates.items() if template != self.template]

    def start(self, *pods):
        for name in pods:
            self.kubelet.start_keeper(name, self.pod)
            self.templates[name] = self.template

    def stop(self, *pods):
        for name in pods:
            self.kubelet.stop_keeper(name)
            del self.templates[name]

    def is_rolled_out(self):
        return not self.outdated() and all(map(self.kubelet.becomes_ready, self.templates))

    def follow(self, heading, block=0, **placeholders):
        """Run a block of the guide; the comment on an `apply` says how the file has changed."""
        for line in blocks(heading)[block].splitlines():
            command, _, comment = line.partition("    # ")
            for name, value in placeholders.items():
                command = command.replace(name, value)
            self.run(command, comment)

    def run(self, command, comment=""):
        match command.split():
            case _ if command == APPLY:
                self.apply(self.edited(comment))
            case ["kubectl", "rollout", "restart", "statefulset", "keeper"]:
                self.restarts += 1
            case ["kubectl", "rollout", "status", "statefulset", "keeper"]:
                assert self.is_rolled_out(), "the rollout never ends"
            case ["kubectl", "scale", "statefulset", "keeper", flag]:
                self.replicas = int(flag.removeprefix("--replicas="))
            case ["kubectl", "wait", "--for=delete", "pod", "-l", "app=keeper", _]:
                assert not self.templates
            case ["kubectl", "delete", "pod", "-l", "app=keeper"]:
                self.stop(*sorted(self.templates))
            case ["kubectl", "delete", "pod", name]:
                self.stop(name)
            case ["kubectl", "delete", "pvc", *claims]:
                owners = [one.removeprefix("data-") for one in claims]
                assert self.templates.keys().isdisjoint(owners), "a claim in use is not deleted"
                self.kubelet.delete_volumes(*owners)
            case ["kubectl", "exec", *_]:
                self.kubelet.execute(command, repeats=comment.startswith("repeat"))
            case _:
                raise AssertionError(f"the model does not know {command!r}")
        self.reconcile()

    def edited(self, comment):
        text = self.text
        if found := re.search(r"(\w+) hosts", comment):
            text = with_hosts(text, SIZES[found[1]])
        if found := re.search(r"replicas: (\d)", comment):
            text = with_replicas(text, int(found[1]))
        return text

    def start_with_a_mistake_and_correct_it(self):
        self.apply(FILE.replace("secret_file=/etc/peers/", "secret_file=/mistake/"))
        self.text = FILE
        self.follow("Start on Kubernetes", 1)
        assert not self.outdated()

    def upgrade(self):
        self.text = self.text.replace(":VERSION", ":VERSION.1")
        self.follow("Upgrade on Kubernetes")

    def grow(self):
        self.follow("Grow or shrink on Kubernetes", 0)
        assert sorted(self.templates) == names(5)

    def shrink(self):
        heading = "Grow or shrink on Kubernetes"
        self.follow(heading, 1)
        for name in names(3):
            self.follow(heading, 2, POD=name)
        self.follow(heading, 3)

        assert sorted(self.templates) == names(3)
        assert self.is_rolled_out()
