"""A meter in two versions, as a plain class and as a strict `SimpleStateMachine`.

The second version adds a hundred times the amount, and saves another layout. It does not look at
the format of an entry, so its readings are wrong if it ever replays a command of the first.
"""

import json

import dengine_sm
from dengine_sm import Rejected, SimpleStateMachine

APPLIED = []
"""The commands that any meter of this process has applied."""
BEFORE_SAVE = []
"""The functions to call before a meter that has readings saves them."""


class Meter:
    snapshot_format = "meter/1"
    factor = 1

    def __init__(self):
        self.readings = []

    def apply(self, command):
        APPLIED.append(command)
        if not command.isdigit():
            raise Rejected("expected an amount")
        self.readings.append(int(command) * self.factor)
        return b"%d" % sum(self.readings)

    def query(self, query):
        return json.dumps(self.readings).encode()

    def save(self, path):
        for function in BEFORE_SAVE if self.readings else ():
            function()
        path.write_text(json.dumps(self.readings if self.factor == 1 else {"all": self.readings}))

    def load(self, path):
        stored = json.loads(path.read_text())
        self.readings = stored["all"] if isinstance(stored, dict) else stored


class FineMeter(Meter):
    snapshot_format = "meter/2"
    readable_formats = ("meter/1",)
    factor = 100


def meter(case, version):
    """Release 0.6.0 has neither kind of class, and gets an ordinary `SimpleStateMachine`."""
    cls = (Meter, FineMeter)[version - 1]
    if not hasattr(dengine_sm, "PlainStateMachine"):
        return type("Meter", (cls, SimpleStateMachine), {})
    # The release that writes the data needs this keyword for a strict version entry.
    keywords = {"strict": True} if hasattr(SimpleStateMachine, "apply_chunk") else {}
    return cls if "plain" in case else type("Meter", (cls, SimpleStateMachine), {}, **keywords)
