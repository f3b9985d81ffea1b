"""The loader warns of an engine's optional member that does not fit its protocol."""

import pytest
from support.nodes import JournalEngine

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.kv import KeyValueStateMachine
from dengine_sm.storage.engine import SupportsDestroy


async def awaitable(self):
    pass


CORRECT = {
    "skip_next_check": lambda self: None,
    "is_as_written": lambda self: False,
    "check_pages": lambda self, is_closing: None,
    "lock_files": ("lock",),
}


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ({"skip_next_check": lambda self, path: None}, "skip_next_check: expected (), observed"),
        ({"is_as_written": True}, "is_as_written: not a method"),
        ({"is_as_written": None}, "is_as_written: missing"),
        ({"check_pages": lambda self: None}, "check_pages: expected (is_closing), observed ()"),
        ({"destroy_state": lambda self, path: None}, "destroy_state: expected (), observed"),
        ({"destroy_state": awaitable}, "destroy_state: expected def"),
        ({"destroy_state": SupportsDestroy.destroy_state}, "destroy_state: missing; the class"),
        ({"lock_files": "lock"}, "lock_files: expected a tuple of names, observed 'lock'"),
        ({}, ""),
    ],
)
def test_a_wrong_member_is_a_warning(tmp_path, caplog, members, expected):
    engine = type("Mistaken", (JournalEngine,), CORRECT | members)
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path)))

    builder.state_machine(lambda path: KeyValueStateMachine(path, engine(path))).build()

    assert len(caplog.messages) == bool(expected)
    assert expected in caplog.text
