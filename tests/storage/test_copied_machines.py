"""A built-in machine that has not started can be pickled and copied, if its engine can."""

import copy
import pickle

import pytest
from support.kv_machines import entries_of, snapshot_of
from support.nodes import ENGINES, JournalEngine, source_of

from dengine_sm.kv import KeyValueStateMachine, Put, encode_command

LOG = entries_of([(encode_command(Put(b"key", value)), 0) for value in (b"first", b"second")])


class OnServer(JournalEngine):
    def __init__(self, directory):
        super().__init__(directory.parent)

    def destroy_state(self):
        self.path.unlink()


class CopiesItself(OnServer):
    def __deepcopy__(self, memo):
        return copy.copy(self)


class WithOwnState(KeyValueStateMachine):
    def __init__(self, directory):
        super().__init__(directory, JournalEngine(directory))
        self.callback = lambda: None

    def __getstate__(self):
        return {**vars(self), "callback": None}


def pickled(machine):
    return pickle.loads(pickle.dumps(machine))


CREATE = {name: source_of(name).create for name in ENGINES if name != "file"} | {
    "on a server": lambda path: KeyValueStateMachine(path, OnServer(path)),
    "own __deepcopy__": lambda path: KeyValueStateMachine(path, CopiesItself(path)),
    "own __getstate__": WithOwnState,
}


@pytest.mark.parametrize("duplicate", [pickled, copy.deepcopy, copy.copy])
@pytest.mark.parametrize("kind", CREATE)
async def test_a_copy_works_without_its_original(tmp_path, kind, duplicate):
    machine = duplicate(CREATE[kind](tmp_path / "state"))
    machine.start()
    await machine.apply_chunk(LOG[:1])
    metadata = await snapshot_of(machine, tmp_path / "snapshot")
    await machine.apply_chunk(LOG[1:])

    await machine.apply_snapshot_from_file(metadata, tmp_path / "snapshot")

    assert machine.get(b"key") == b"first"
    machine.stop()
