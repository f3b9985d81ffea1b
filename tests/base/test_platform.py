"""macOS and Windows, both simulated: see support/macos/sitecustomize.py."""

from __future__ import annotations

import re
import resource
import sys
from pathlib import Path

import pytest
from support.effort import EFFORT
from support.shell import Shell
from support.variants import usually

ROOT = Path(__file__).parents[2]


@pytest.fixture
def mac(tmp_path):
    (tmp_path / "private").mkdir()
    (tmp_path / "tmp").symlink_to("private")
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)
    (tmp_path / "readme.py").write_text("".join(blocks))
    return Shell(
        tmp_path,
        Path(sys.executable).parent,
        PYTHONPATH=str(ROOT / "tests/support/macos"),
        FULLFSYNC_LOG=str(tmp_path / "synced"),
        BOOT_SESSION="first",
        TMPDIR=str(tmp_path / "tmp"),
    )


def test_only_the_platform_modules_make_platform_calls():
    calls = re.compile(r"os\.f(data)?sync\b|[\"']/proc\b|prctl|import fcntl|CLOCK_BOOTTIME")
    sources = [*ROOT.glob("dengine_sm/**/*.py"), *ROOT.glob("plugins/*/src/**/*.py")]

    found = [path for path in sources if calls.search(path.read_text())]

    # Plugins cannot import those modules; each of these makes one call, which macOS has too.
    assert {f"{path.parent.name}/{path.name}" for path in found} == {
        "system/platform.py",
        "system/boot_time.py",  # the import hook needs it before `platform.py` refuses Windows
        "dengine_sm_nats/_local.py",
        "_peers/directory.py",
        "_peers/secret.py",  # these two are for the keeper, and work without /proc
        "_peers/sockets.py",
    }


@pytest.mark.slow
def test_macos_falls_back_to_fsync_only_where_a_full_sync_is_unsupported(mac):
    mac.run("FULLFSYNC_ERROR=ENOTSUP python readme.py")
    assert mac.run("python readme.py").endswith("4")
    assert "EIO" in mac.run("FULLFSYNC_ERROR=EIO python readme.py", code=1)


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "rocksdb"], "file"))
def test_a_node_on_macos_syncs_fully_and_survives_a_kill(mac, backend, tmp_path):
    with mac.node(f"--backend {backend}"):
        (tmp_path / "synced").write_text("")
        mac.run("dengine-sm put greeting hello")
        synced = [Path(line) for line in (tmp_path / "synced").read_text().splitlines()]
        assert any(path.is_file() and b"hello" in path.read_bytes() for path in synced)
        mac.run("dengine-sm snapshot")

    with mac.node(f"--backend {backend}") as node:
        assert mac.run("dengine-sm get greeting") == "hello"
        node.terminate()
        assert node.wait() == 0


@pytest.mark.slow
def test_macos_tells_the_boot_and_open_files_and_allows_more_of_them(mac, tmp_path):
    (tmp_path / "ask.py").write_text(
        "import pathlib, resource\n"
        "from dengine_sm._base.system import platform\n"
        "from dengine_sm.conformance._harness.fork_server import open_files\n"
        "platform.raise_descriptor_limit()\n"
        "print(platform.boot_id(), resource.getrlimit(resource.RLIMIT_NOFILE)[0])\n"
        "with open('tmp/held', 'w'): print(*open_files(pathlib.Path('tmp')))\n"
    )
    most = min(10_240, resource.getrlimit(resource.RLIMIT_NOFILE)[1])

    assert mac.run("ulimit -Sn 256; python ask.py") == f"first {most}\n{tmp_path}/private/held"


@pytest.mark.slow
def test_a_lock_on_macos_kills_a_process_that_outlives_its_job(mac):
    job = "(trap '' TERM; echo; exec sleep 99) & wait"
    with mac.node(), mac.start(f'exec dengine-sm lock name -- sh -c "{job}"') as holder:
        assert holder.stdout.readline()

        holder.terminate()

        assert holder.communicate(timeout=60) == ("", None)  # nothing holds the pipe open


@pytest.mark.slow
def test_the_kit_runs_on_macos(mac):
    pytest.importorskip("dengine_sm_rocksdb")
    checks = "start_ or crash_ or snap_4 or snap_5 or det_1"  # those that use the operating system
    if EFFORT == 1:  # these two use it as crash_1 and crash_4 do
        checks = f"({checks}) and not (crash_2 or snap_5)"

    output = mac.run(f"dengine-sm conformance rocksdb --profile quick -- -rs -k '{checks}'")

    assert "run the kit on Linux" in output


@pytest.mark.parametrize("program", ["dengine-sm.exe", "mine.py"])
def test_windows_is_pointed_to_wsl(program, tmp_path):
    (tmp_path / program).write_text(
        "import asyncio, ctypes, sys\n"
        "sys.platform = 'win32'\n"
        "sys.modules.update(fcntl=None, resource=None)\n"
        "import dengine_sm.cli\n"
    )

    lines = Shell(tmp_path, Path(sys.executable).parent).run(f"python {program}", 1).splitlines()

    assert "on Windows, install it inside WSL" in lines[-1]
    assert lines[-1].startswith("ImportError") if program == "mine.py" else len(lines) == 1
