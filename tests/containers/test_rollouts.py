"""The guide's steps on Kubernetes end, and replace the pods in the order of the real controller.

The expected orders were observed on the API server and controller manager of Kubernetes 1.34.3.
No keeper runs here; `test_guide.py` takes the same steps with real keepers.
"""

import pytest
from containers.stateful_set import FILE, StatefulSet, environment, names, with_hosts

from dengine_sm import ConfigError
from dengine_sm.plugin_support import log_options

HOSTS_IN_THE_TEMPLATE = FILE.replace("$(HOSTS)", "keeper-0.keeper,keeper-1.keeper,keeper-2.keeper")


class Kubelet:
    """A keeper runs if it accepts its URL, and is ready if most members of a cluster run."""

    def __init__(self):
        self.keepers = StatefulSet(self)
        self.running = {}
        self.members = set()
        self.started = []
        self.most_stopped = 0

    def start_keeper(self, name, pod):
        self.started.append(name)
        variables = environment(pod["containers"][0], name, self.keepers.config)
        try:
            options = log_options("peers", variables["LOG"])
        except ConfigError:
            return

        if str(options.secret_file) == "/etc/peers/secret":
            self.running[name] = options
        if self.members and all(options.me in one.hosts for one in self.running.values()):
            self.members.add(name)

    def stop_keeper(self, name):
        self.running.pop(name, None)
        self.most_stopped = max(self.most_stopped, len(self.members - self.running.keys()))

    def becomes_ready(self, name):
        voting = self.members & self.running.keys()
        return name in voting and 2 * len(voting) > len(self.members)

    def execute(self, command, repeats):
        match command.split()[5:]:
            case ["peers", "status", _]:
                assert all(map(self.becomes_ready, self.members))
            case ["peers", "remove", _, host]:
                name = host.removesuffix(".keeper")
                assert name not in self.running
                assert [len(self.running[one].hosts) for one in names(3)] == [3, 3, 3]
                self.members.remove(name)
            case _:
                raise AssertionError(command)

    def delete_volumes(self, *owners):
        assert self.members.isdisjoint(owners)


def founded(text=FILE):
    keepers = Kubelet().keepers
    keepers.apply(text)
    keepers.kubelet.members = set(keepers.templates)
    keepers.kubelet.started.clear()
    return keepers


def started(keepers):
    """Return the ordinals of the pods that have started since the last call."""
    ordinals = [int(name.removeprefix("keeper-")) for name in keepers.kubelet.started]
    keepers.kubelet.started.clear()
    return ordinals


def test_upgrading_growing_and_shrinking_stop_one_member_at_a_time():
    keepers = founded()

    keepers.upgrade()
    assert started(keepers) == [2, 1, 0]
    keepers.grow()
    assert started(keepers) == [2, 1, 0, 3, 4]
    keepers.shrink()
    assert started(keepers) == [0, 1, 2]

    assert keepers.kubelet.most_stopped == 1
    assert keepers.kubelet.members == {*names(3)}


def test_a_mistake_before_found_can_be_corrected():
    keepers = Kubelet().keepers

    keepers.start_with_a_mistake_and_correct_it()

    assert started(keepers) == [0, 1, 2, 2, 0, 1, 2]  # the controller replaces only the last
    assert sorted(keepers.kubelet.running) == names(3)


def test_a_shorter_list_in_the_template_would_stop_at_the_last_pod():
    keepers = founded(with_hosts(HOSTS_IN_THE_TEMPLATE, 5).replace("replicas: 3", "replicas: 5"))

    keepers.apply(with_hosts(keepers.text, 3))

    assert started(keepers) == [4]
    with pytest.raises(AssertionError, match="never ends"):
        keepers.run("kubectl rollout status statefulset keeper")
