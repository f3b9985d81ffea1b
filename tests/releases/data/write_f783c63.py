"""Writes a case into the working directory. It needs release 0.5.0, and no test runs it.

    PYTHONPATH=CLONE/tests python write_f783c63.py CASE data|twin [URL OF THE LOG]

Each case has three parts, and a process of its own writes each of the first two. A custom machine
has version 2 in the third. The twin gets the same commands, and is read without a stop after them.
It prints `expected.json`. The archive has a shared log in the same forms as that of 0.4.0.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import library
import tally
import words
from library import Library
from read_f783c63 import HERE, NOTES, jobs_in, node_of, note_of, operate, read, set_up
from support.polling import until_async

RESERVED = b"\xffdengine-sm " + bytes.fromhex("9d41c7e05b2af8366e13b4d97c08a25f") + b"version/1"
"""A command that looks like a version entry."""


def files_in(folder):
    return [one for one in Path(folder).rglob("*") if one.is_file()]


def has_merged_range():
    return any("-" in one.name for one in files_in("backup/log"))


async def play_custom(case, node, part, notes):
    async def propose(command):
        await node.propose(command)
        if "backup" in case:
            index = node.last_applied.index
            await until_async(lambda: node.status().backup.shipped_index >= index)

    await tally.play(node, None, part, notes["sessions"])
    await propose(RESERVED)
    for _ in range((3, 36, 3)[part]):  # enough shipments for a merge
        await propose(b"drop")
    if part == 0 or (part == 1 and "backup" in case):
        await operate(case, node, "snapshot")
    if part == 1 and "backup" in case:
        await until_async(has_merged_range)
    await propose(b"after the snapshot")


async def play_strict(case, node, part):
    if part == 1:
        for number in range(16):  # 4.5 MiB, so that the next commands follow an excerpt
            await node.execute(Library.scan, number)
    await node.once(f"lend {part}").execute(Library.lend, part)
    await library.until(node, ["failed"] * (part + 1))
    if part == 0:
        await node.execute(Library.forget, 58)
        await operate(case, node, "timers", "retry", "--failed")  # it crashes a second time
        await operate(case, node, "snapshot")
    await node.execute(Library.scan, 99)  # waits for the due timers


@contextlib.asynccontextmanager
async def played(case, part):
    notes = json.loads(NOTES.read_text())
    version = 2 if part == 2 and "unupgraded" not in case else 1
    async with node_of(case, version, is_written=True) as node:
        if "strict" in case:
            await play_strict(case, node, part)
            notes["jobs"] = await jobs_in(HERE["where"])
        else:
            await play_custom(case, node, part, notes)
        notes["parts"].append(await note_of(case, node))
        NOTES.write_text(json.dumps(notes))
        yield node


def die():
    os.kill(os.getpid(), signal.SIGKILL)


async def write_part(case, part):
    if part == "upgrade":
        await node_of(case, cls=words.disk_tally_2(dies=True)).start()
    async with played(case, int(part)):
        if part == "1" and "killed" in case:
            die()


def write_in_child(case, part, *url):
    code = subprocess.call([sys.executable, __file__, case, part, *url])
    is_killed = part == "upgrade" or (part == "1" and "killed" in case)
    assert code == -signal.SIGKILL * is_killed, f"part {part}: exit code {code}"


def require_new_formats(case):
    """Make sure that a case has what it is there for."""
    if case == "simple-backup":
        assert has_merged_range()
    if case == "disk-upgrading":
        assert Path("data/STATE").read_bytes()[1] == 3
    if "strict" in case and "postgres" not in case:
        log = files_in("backup/log" if "backup" in case else "data/log")
        assert any(b"\xffX1" in one.read_bytes() for one in log), "no excerpt"


async def write(case, is_twin, *url):
    NOTES.write_text(json.dumps({"parts": [], "sessions": {}}))
    if "backup" in case:
        Path("backup").mkdir()
    for part in "01":
        write_in_child(case, part, *url)
    if "backup" in case:  # `auto_restore` takes the backup over
        shutil.rmtree("data")
    is_upgraded = "upgrad" not in case
    if "upgrading" not in case:
        async with played(case, 2) as node:
            if is_twin and is_upgraded:
                print(json.dumps(await read(case, node)))
            elif "archive" in case:
                Path("archive.tar").write_bytes(b"".join([one async for one in node.backup()]))
            elif case.endswith("killed") and not is_twin:
                require_new_formats(case)
                die()
    elif not is_twin:
        write_in_child(case, "upgrade")
    if not is_twin:
        require_new_formats(case)
    elif not is_upgraded:
        async with node_of(case) as node:
            print(json.dumps(await read(case, node)))
    if case.endswith(("backup", "archive")):
        shutil.rmtree("data")


def main(case, role, *url):
    mock.patch("socket.gethostname", lambda: "host").start()
    mock.patch("dengine_sm.node._directory._boot_id", lambda: "boot").start()
    sys.argv[0] = "service.py"
    with set_up(case, *url):
        is_whole = role in ("data", "twin")
        asyncio.run(write(case, role == "twin", *url) if is_whole else write_part(case, role))


if __name__ == "__main__":
    main(*sys.argv[1:])
