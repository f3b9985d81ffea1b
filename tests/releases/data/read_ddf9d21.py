"""Prints what a case of release 0.8.0 in the working directory holds.

    python read_ddf9d21.py CASE all [URL OF THE LOG]

The first word of a case names its machine, in `word_counts.py` or `parcels.py`. Two workers wrote
each case with `execute_many`. `expected.json` is what `read` returned for a twin that got the same
commands, and was never stopped.

| A word in the case's name | Meaning |
|---|---|
| `words`, `limited` | a shared log has the records `answers/1`, with and without values |
| `files`, `lookalike` | the files of the snapshot have odd names |
| `parcels` | many tasks were deleted together, between running and failed ones |
| `differing` | a second host gave another answer, so the replay has to be accepted |
| `raised`, `purged` | the log has the record `raised` or `erased` |
| `earlier` | release 0.7.0 began the log |
| `killed` | the process was killed after its last command |
| `backup`, `archive` | only the continuous backup or a backup file is kept |

The archive has a shared log in the same forms as that of 0.4.0.
"""

import json
import os
import re
import sys
import zlib
from pathlib import Path

import parcels
import pytest
import word_counts
from parcels import Parcels, parcel
from support.cli import cli
from support.polling import until

from dengine_sm import NodeConfig, StateDivergenceError, connect
from dengine_sm.config import BackupSection, HistorySection, LogSection, NodeSection


def config_of(case, where):
    sections = {"node": NodeSection(data_dir=Path("data"), require_data=True)}
    if "://" in where:
        sections["node"] = NodeSection("data", Path("cache/data").resolve())
        sections["log"] = LogSection(url=where, create=False)
    if "backup" in case:
        sections["backup"] = BackupSection("./backup", auto_restore=True, interval_s=0.05)
    return NodeConfig(history=HistorySection(max_bytes=1 << 30), **sections)


def replay(name, where):
    """Describe the result of `verify --replay`, which may stop at the first difference."""
    options = "--target", where, "--machine", f"word_counts:{name}", "--json"
    done = cli("verify", "--replay", *options, code=None)
    counts = ", {compared} of {replayed} compared".format(**json.loads(done.stdout))
    return f"exit code {done.exit_code}{'' if done.exit_code == 1 else counts}"


def history(where):
    lines = cli("history", "--limit", "0", "--json", "--target", where).stdout.splitlines()
    calls = [one for line in lines if (one := json.loads(line).get("command"))]
    return f"{len(calls)} with the checksum {zlib.crc32(' '.join(calls).encode())}"


def accept_after_refusal(config):
    with pytest.raises(StateDivergenceError) as raised, connect(word_counts.Words, config).serve():
        pass
    variable, index = re.search(r"(DENGINE_SM__\w+)=(\d+)", str(raised.value)).groups()
    os.environ[variable] = index


def read_words(case, where):
    name, seen = case.split("-")[0].title(), {}
    has_answers = not case.endswith(("archive", "backup"))
    if has_answers:  # They are compared before a host can record them anew.
        names = [name, "Edited"] if name == "Words" else [name]
        seen["replays"] = {one: replay(one, where) for one in names}
    if "differing" in case:
        accept_after_refusal(config_of(case, where))
    word_counts.INSTALLED.clear()
    with connect(getattr(word_counts, name), config_of(case, where)).serve() as service:
        assert name == "Words" or word_counts.INSTALLED, "the snapshot was not used"
        seen["state"] = service.query(b"*").decode().replace('"', "")
        if has_answers and "purged" not in case:
            seen["calls"] = history(where)
        seen["next answer"] = int(service.execute(b"tea"))
        return seen | {"has alarm": "\ndengine_sm_diverged 1" in service.metrics()}


def read_parcels(case, where):
    with connect(Parcels, config_of(case, where)).serve() as service:
        rows = service.query(Parcels.everything)
        seen = {"right rows": sum(row == parcel(id) for id, row in rows.items())}
        seen["tasks"] = service.query(Parcels.tasks)
        seen["found"] = str(service.query(Parcels.like, parcel(20)))
        seen["left"] = service.execute(Parcels.remove, 20)
        seen["found afterwards"] = str(service.query(Parcels.like, parcel(20)))
        seen["retry"] = service.once("key").execute(Parcels.post, parcel(200))
        seen["next key"] = service.execute(Parcels.post, parcel(0))
        parcels.RELEASED.set()
        until(lambda: service.query(Parcels.tasks) == {"failed": len(parcels.FAILING)})
        return seen | {"tasks that ran": str(sorted({*parcels.SENT}))}


def read(case, _extent, where="./data"):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")
    if "archive" in case:
        cli("verify", "--target", "archive.tar")
        cli("restore", "archive.tar", "--target", where)
    elif case.endswith(("stopped", "backup")):
        cli("verify", "--target", "./backup" if "backup" in case else where)
    return (read_parcels if "parcels" in case else read_words)(case, where)


if __name__ == "__main__":
    print(json.dumps(read(*sys.argv[1:])))
