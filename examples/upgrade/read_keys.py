"""Reads the keys that `create_sqlite`, its siblings or `standalone_machine` stored without a node.

They are in the folder `old/kv-3`. This program opens a copy of that folder with its engine, and
writes a file for `dengine-sm load keys.jsonl`. The keys lose their TTLs and leases. For the data of
`create_file`, run `convert_file.py` first.

A directory without `kv-3/` has the engine files of the first 0.1 preview itself, which no later
release has read without their node. Run this program on that preview, with
`machine = create_sqlite(Path("old"))` or its sibling in place of the lines that copy and open the
folder.
"""

import json
import shutil
from base64 import b64encode
from pathlib import Path

from dengine_sm_sqlite import SQLiteEngine, SQLiteOptions  # or those of LMDB or RocksDB

from dengine_sm.kv import KeyValueStateMachine

copy = shutil.copytree("old/kv-3", Path("copy"))
machine = KeyValueStateMachine(copy, SQLiteEngine(copy, SQLiteOptions()))
machine.start()

with Path("keys.jsonl").open("w") as file:
    for key, value in machine.scan_prefix(b"").entries:
        texts = {"key": b64encode(key).decode(), "value": b64encode(value).decode()}
        put = {"op": "put", "key_base64": True, "value_base64": True, **texts}
        print(json.dumps(put), file=file)

machine.stop()
