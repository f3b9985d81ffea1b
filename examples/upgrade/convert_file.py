"""Turns what `create_file` stored without a node into a state of the backend `sqlite`.

That function wrote only `old/kv-3/rows.sqlite`. Afterwards, `read_keys.py` can read the folder.
"""

import sqlite3
from contextlib import closing
from pathlib import Path

from dengine_sm_sqlite import SQLiteEngine, SQLiteOptions

with closing(sqlite3.connect("old/kv-3/rows.sqlite")) as database:
    rows = dict(database.execute("SELECT key, value FROM rows"))

engine = SQLiteEngine(Path("old/kv-3"), SQLiteOptions())
engine.open()
engine.write(rows)
engine.close()
