"""A node that has stopped at deeply nested JSON names a way out, which works."""

import json

import pytest
from support.lines import node_of

from dengine_sm import DEngineError, SimpleStateMachine, reject_deep_json


class Documents(SimpleStateMachine):
    snapshot_format = "documents/1"

    def __init__(self):
        self.documents = []

    def apply(self, command):
        self.documents.append(json.loads(command))

    def query(self, query):
        return json.dumps(self.documents).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.documents = json.loads(path.read_bytes())


class FixedDocuments(Documents):
    def apply(self, command):
        reject_deep_json(command)
        super().apply(command)


async def test_the_advice_after_a_recursion_error_loses_nothing(tmp_path, caplog):
    async with node_of(Documents, tmp_path) as node:
        await node.propose(b"[1]")
        with pytest.raises(DEngineError):
            await node.propose(b"[" * 1_000_000)

    assert "call dengine_sm.reject_deep_json(command)" in caplog.text
    async with node_of(FixedDocuments, tmp_path) as node:
        assert await node.query_bytes(b"") == b"[[1]]"
