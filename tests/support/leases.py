"""Leases that expire, as a class with `next_deadline` and `on_deadline`, and its next versions."""

import json

from dengine_sm import Rejected, SimpleStateMachine


class Leases(SimpleStateMachine):
    """`take NAME MS` takes a lease. `expired` has the name and the log index of each expiry."""

    snapshot_format = "leases/1"
    has_reproducible_snapshots = True

    def __init__(self):
        self.held = {}
        self.expired = []

    def apply(self, command):
        match command.decode("latin-1").split(" "):
            case ["take", name, _] if name in self.held:
                raise Rejected("taken")
            case ["take", name, ms] if ms.isascii() and ms.isdigit() and len(ms) < 15:
                self.held[name] = self.now_ms() + int(ms)
                return b"%d" % len(self.held)
        raise Rejected("unknown command")

    def now_ms(self):
        return self.entry.elapsed_ms

    def next_deadline(self):
        return min(self.held.values(), default=None)

    def on_deadline(self):
        for name, due_ms in sorted(self.held.items()):
            if due_ms <= self.entry.elapsed_ms:
                self.expire(name)

    def expire(self, name):
        del self.held[name]
        self.expired.append([name, self.entry.index])

    def query(self, query):
        return json.dumps(self.expired if query == b"expired" else sorted(self.held)).encode()

    def save(self, path):
        path.write_text(json.dumps([self.held, self.expired], sort_keys=True))

    def load(self, path):
        self.held, self.expired = json.loads(path.read_text())


class Stuck(Leases):
    snapshot_format = "leases/1"

    def on_deadline(self):
        pass


class OnWallClock(Leases):
    def now_ms(self):
        return self.entry.time_ms


class Everlasting(Leases):
    """A first version without deadlines."""

    snapshot_format = "leases/1"
    next_deadline = None
    on_deadline = None


class AddsExpiry(Leases):
    """Follows `Everlasting`."""

    snapshot_format = "leases/2"
    readable_formats = same_commands_as = ("leases/1",)

    def on_deadline(self):
        if self.entry.format != "leases/1":
            super().on_deadline()
