"""A program runs from a bundle, which has no package metadata or no files."""

import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import dengine_sm_sqlite
import pytest

import dengine_sm

pytestmark = pytest.mark.kernel

PROGRAM = """
import subprocess, sys
from dengine_sm import Machine, command, connect
from dengine_sm.cli import main
from dengine_sm.server._monitoring import status_page

class Stock(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

with connect(Stock, "node.toml") as stock, stock.serve():
    print(stock.execute(Stock.add), flush=True)
    if sys.argv[1:]:
        print("primary" if "dengine_sm_sqlite" in sys.modules else "joins")
        sys.exit()
    subprocess.run([*sys.orig_argv, "second"], check=True)
print(status_page()[0], flush=True)
main(["--version"])
"""


@pytest.mark.slow
def test_a_zipapp_without_metadata_runs_with_a_plugin(tmp_path):
    with zipfile.PyZipFile(tmp_path / "app.pyz", "w") as archive:
        archive.writestr("__main__.py", PROGRAM)
        for package in dengine_sm, dengine_sm_sqlite:
            archive.writepy(root := Path(package.__file__).parent)  # compiled, which is faster
            for path in root.rglob("*.*"):
                if path.suffix not in (".py", ".pyc"):
                    archive.write(path, path.relative_to(root.parent))
    (libraries := tmp_path / "libraries").mkdir()  # extension modules do not load from a zip file
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if not path.name.endswith("-info"):
            (libraries / path.name).symlink_to(path)
    (tmp_path / "node.toml").write_text('[state_machine]\nbackend = "sqlite"\n')

    output = subprocess.check_output(
        [sys.executable, "-S", "app.pyz"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(libraries)},
        text=True,
    )

    version = f"dengine-sm, version {dengine_sm.__version__}"
    assert output.splitlines() == ["1", "2", "joins", "200", version]
    assert [*tmp_path.rglob("state.sqlite")]
