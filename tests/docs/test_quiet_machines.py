"""The machines that the project teaches get none of the node's warnings for authors."""

import re
import runpy
from pathlib import Path
from string import Template

import pytest
from support.wallets import node_of

ROOT = Path(__file__).parents[2]
GUIDE = "docs/plugins/write-a-state-machine.md"
QUEUE = "examples/dengine-sm-queue/dengine_sm_queue/machine.py"


@pytest.mark.parametrize(
    ("file", "name", "command"),
    [
        ("README.md", "Wallet", b"5"),
        (GUIDE, "Wallet", b"5"),
        (GUIDE, "Lock", b'{"ttl_ms": 60000}'),
        (QUEUE, "JobQueue", b'{"op": "enqueue", "request_id": "a", "body": "mail"}'),
        ("dengine_sm/cli/templates/new/custom.py.tmpl", "Notes", b"put a tea"),
        ("examples/dengine-sm-sql/dengine_sm_sql.py", "Database", b"CREATE TABLE t (x)"),
    ],
)
async def test_a_snapshot_causes_no_warning(tmp_path, monkeypatch, caplog, file, name, command):
    source = Template((ROOT / file).read_text()).safe_substitute(name="notes")
    if file.endswith(".md"):
        blocks = re.findall(r"^```python\n(.*?)^```", source, re.S | re.M)
        source = "\n".join(one for one in blocks if "(SimpleStateMachine" in one)
    monkeypatch.chdir(tmp_path)
    Path("taught.py").write_text(source)

    async with node_of(runpy.run_path("taught.py")[name], tmp_path / "node") as node:
        results = await node.propose_many([command, b"nonsense"])
        await node.take_snapshot()

    assert ([one.succeeded for one in results], caplog.text) == ([True, False], "")
