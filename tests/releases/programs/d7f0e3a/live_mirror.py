"""A mirror as its systemd unit runs it, a read of one's own write, refusals and `--replace`."""

import json
import os
import subprocess

from common import DENGINE_SM, cli
from copies import sql
from ledger import Ledger1
from scripts import has, lines
from support.polling import until

from dengine_sm import connect

NAMES = "SELECT name FROM accounts ORDER BY key"
variables = os.environ | {"DENGINE_SM_TARGET": "data/", "MIRROR_DESTINATION": "copy.sqlite"}
command = *DENGINE_SM, "mirror", "$MIRROR_DESTINATION", "--json"

with connect(Ledger1, "data/") as ledger, ledger.serve():
    ledger.execute(Ledger1.open, "ada")
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=variables) as mirror:
        try:
            has(json.loads(mirror.stdout.readline()), "position")
            assert sql("copy.sqlite", NAMES) == [("ada",)]
            ledger.execute(Ledger1.open, "bob")
            index = ledger.status()["last_applied"]["index"]
            until(lambda: sql("copy.sqlite", f"SELECT 1 FROM _mirror WHERE position >= {index}"))
            assert sql("copy.sqlite", NAMES) == [("ada",), ("bob",)]
        finally:
            mirror.terminate()
assert mirror.returncode == 0 and os.stat("copy.sqlite").st_mode & 0o077 == 0

with connect(Ledger1, "other/") as ledger, ledger.serve():
    ledger.execute(Ledger1.open, "cem")
sql("own.sqlite", "CREATE TABLE mine (id)")
for refused in "copy.sqlite", "own.sqlite":
    cli("mirror", refused, "--target", "other/", "--once", code=3)
sql("copy.sqlite", f"CREATE VIEW names AS {NAMES}")
has(*lines("mirror", "copy.sqlite", "--target", "other/", "--once", "--replace"), "position")
assert sql("copy.sqlite", "SELECT name FROM names") == [("cem",)]
