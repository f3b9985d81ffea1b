"""A log store that refuses for a while, or is gone; `SupportsPeek`, `LoginBackoff`, `TlsFiles`."""

import asyncio
import runpy
import shutil
import time
from pathlib import Path

import plain_sum
from common import cli, install
from scripts import logged, raises

from dengine_sm import CommitLogError, NodeBuilder
from dengine_sm.config import load_config
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import MissingLogError, SupportsPeek
from dengine_sm.plugin_support import LoginBackoff, TlsFiles
from dengine_sm.plugins import LogBackend, hookimpl

HERE = Path(plain_sum.__file__).parent  # `install` copies this program
GUIDE = runpy.run_path(str(HERE / "1602308/log_store.py"))


class Store(GUIDE["SqliteStore"], SupportsPeek):
    error = None

    async def read(self, after):
        if self.error:
            raise self.error
        return await super().read(after)

    async def tail(self, after):
        if Path("only reads").exists():
            raise CommitLogError("this user may not write", is_lasting=True)
        return await super().tail(after)

    async def peek_tail(self):
        return (await self.sql("SELECT last FROM log"))[0][0]


@hookimpl
def dengine_sm_commit_logs():
    return [
        LogBackend("refusing", lambda directory, _: SharedLog(directory, Store(Path("log.db"))))
    ]


async def outlast():
    store = Store(Path("log.db"))
    builder = NodeBuilder(load_config("node.toml")).state_machine(plain_sum.Sum)
    builder.commit_log(SharedLog(Path("node/log"), store))
    async with asyncio.timeout(120):
        async with builder.build() as node:
            assert (await node.propose(b"1")).value == b"1"
            store.error = CommitLogError("denied", is_lasting=True)
            await asyncio.sleep(1)
            store.error = None
            assert (await node.propose(b"2")).value == b"3"
        await (node := builder.build()).start()
        store.error = MissingLogError("gone")
        while node.status().running:
            await asyncio.sleep(0.05)
        await asyncio.gather(node.stop(), return_exceptions=True)


if __name__ == "__main__":
    install("refusing", __file__)
    settings = 'node.data_dir = "node"', 'log.engine = "refusing"', 'history.max_age_s = "30d"'
    Path("node.toml").write_text("\n".join(settings))
    asyncio.run(outlast())
    Path("only reads").touch()
    cli("verify", "--replay", "--target", "node.toml", "--machine", "plain_sum:Sum")

    logins, refusal, tried = LoginBackoff(), PermissionError("wrong password"), 0
    for _ in range(100):
        time.sleep(0.01)
        try:
            logins.check()
        except PermissionError as error:
            assert error is refusal
        else:
            tried += 1
            logins.note(refusal)
    assert 1 < tried < 100
    logins.note(None)
    logins.check()

    first, second = (HERE / "ddf9d21/authorities.pem").read_text().split("\n\n")
    raises(OSError, TlsFiles, ca := Path("ca.crt"), None, None)
    ca.write_text(first)
    files = TlsFiles(ca=ca, cert=None, key=None)
    ca.write_text(second[:99])
    with logged("dengine_sm.log", "WARNING") as warnings:
        assert len(files.context().get_ca_certs()) == 1 and warnings
    shutil.copy(HERE / "ddf9d21/authorities.pem", ca)
    assert len(files.context().get_ca_certs()) == 2
