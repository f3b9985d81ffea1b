"""One custom machine, which lists its commands, in each form that an author can choose.

Each function returns the class of a version, which reads all earlier versions.
"""

import json

from dengine_sm import SimpleStateMachine, StateMachine, Survives
from dengine_sm._base.signatures import methods_of
from support.wallets import Wallet


class _FourMethods:
    def __init__(self):
        self.notes = []

    def apply(self, command):
        self.notes.append(command.decode("latin-1"))

    def query(self, query):
        return " ".join(self.notes).encode()

    def save(self, path):
        path.write_text(json.dumps(self.notes))

    def load(self, path):
        self.notes = json.loads(path.read_text())


class _Based(Wallet):
    """This state machine takes only numbers as commands."""

    def accepts(self, entry):
        return True

    def handle_query(self, query):
        return " ".join(str(number) for number, _ in self.state[2]).encode()


def _version(number, *bases, **members):
    earlier = [f"notes/{one}" for one in range(1, number)]
    declared = {"snapshot_format": f"notes/{number}", "readable_formats": earlier}
    return type("Notes", bases, declared | members)


def subclass(number, **members):
    return _version(number, _FourMethods, SimpleStateMachine, **members)


def plain_class(number, **members):
    return _version(number, _FourMethods, **members)


def in_memory(number, **members):
    return _version(number, _Based, **members)


def on_disk(number, **members):
    return _version(number, _Based, survives=Survives.KILL, **members)


def without_base(number, **members):
    """Return a class that has all twenty methods itself."""

    def init(self, directory):
        self._inner = in_memory(number)(directory)

    def forwarder(name):
        return property(lambda self: getattr(self._inner, name))

    methods = {name: forwarder(name) for name in [*methods_of(StateMachine), "handle_query"]}
    return _version(number, __init__=init, **methods, **members)
