"""`connect` with a URL, in programs that fork or use gevent, as web servers do."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PROGRAM = """
import gc, os, sys
from dengine_sm import Machine, command, connect, query

class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @query
    def get(self) -> int:
        return self.count

with connect(Counter, sys.argv[1]).serve() as counter:
    counter.execute(Counter.add)
    if (child := os.fork()) == 0:
        gc.collect()
        counter.serve()
        counter.execute(Counter.add)
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    counter.execute(Counter.add)
    print(counter.query(Counter.get))
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"


@pytest.mark.slow
@pytest.mark.parametrize("start", ["", GEVENT], ids=["threads", "gevent"])
@pytest.mark.full_exit
def test_a_forked_worker_leaves_its_parent_working(database, tmp_path, start):
    if start:
        pytest.importorskip("gevent")
    (tmp_path / "program.py").write_text(start + PROGRAM)
    url = f"{database.primary.dsn()}?schema={database.schema}".replace("127.0.0.1", "localhost")
    environment = os.environ | {"DENGINE_SM_CACHE_DIR": str(tmp_path / "cache")}

    done = subprocess.run(
        [sys.executable, tmp_path / "program.py", url],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.stdout, done.returncode) == ("3\n", 0), done.stderr
    assert "Traceback" not in done.stderr
