"""A unit test calls a `SimpleStateMachine` directly; errors tell whether they last."""

import pickle
from pathlib import Path

from meter import meter
from scripts import raises

from dengine_sm import ClientError, CommitLogError, ConfigError, Entry, Rejected, without_node

Strict = meter("strict", 1)


class Timed(Strict):
    def apply(self, command):
        return f"{self.entry.format} at {self.entry.time_ms}".encode()


class WithFile(Strict):
    def __init__(self):
        self.file = self.directory / "readings"


saved, loaded = Strict(), Strict()
assert saved.apply(b"3") == b"3"
raises(Rejected, saved.apply, b"three")
saved.save(Path("saved"))
loaded.load(Path("saved"))
assert (loaded.query(b""), loaded.loaded_format) == (b"[3]", "meter/1")

timed = Timed()
raises(AttributeError, timed.apply, b"")
timed.entry = Entry(index=1, term=1, time_ms=20, elapsed_ms=0, data=b"")
assert timed.apply(b"") == b"meter/1 at 20"

raises(TypeError, WithFile)
assert without_node(WithFile, Path.cwd()).file == Path.cwd() / "readings"

assert not ConfigError("wrong").is_lasting
for error in (CommitLogError(is_lasting=True), ClientError("no", code="INTERNAL", is_lasting=True)):
    assert pickle.loads(pickle.dumps(error)).is_lasting
