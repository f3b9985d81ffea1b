"""A new mirror has the tables, columns and types that SQL against this release has relied on."""

import json
import tarfile

import copies
from common import cli
from ledger import Ledger1
from releases.readers import archive_of
from urls import url_of

from dengine_sm import connect

with tarfile.open(archive_of("d7f0e3a")) as archive:
    expected = {
        case: json.load(archive.extractfile(f"mirror-{case}/expected.json"))
        for case in ("sqlite", "postgres")
    }

with connect(Ledger1, "data/") as ledger, ledger.serve():
    ledger.execute_many(Ledger1.add, [[n] for n in range(1, 6)])
    ledger.execute_many(Ledger1.edit, [[1], [3]])
    ledger.execute(Ledger1.add, 6)

with url_of("postgres") as url:
    server = url.removesuffix("?schema=club")
    cli("mirror", "copy.sqlite", "--target", "data/", "--once")
    cli("mirror", server, "--target", "data/", "--once")
    copies.sql(server, "ALTER SCHEMA mirror RENAME TO reports")
    for case, where, odd in ("sqlite", "copy.sqlite", "_"), ("postgres", server, ""):
        for table in f"entries pairs tokens totals queue tags last owner {odd}sqlite_odd".split():
            found = copies.content(where, table)
            assert found == expected[case][table], f"{case}: {table} is {found}"
