"""The engine of the guide works in the project that `dengine-sm new` writes."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest
from support.shell import Shell

PAGE = (Path(__file__).parents[2] / "docs/plugins/write-an-engine.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.S | re.M)


@pytest.mark.slow
def test_the_engine_is_selected_by_name_and_takes_its_options(tmp_path: Path) -> None:
    pytest.importorskip("ZODB")

    paths = filter(None, [str(tmp_path / "site"), os.environ.get("PYTHONPATH")])
    shell = Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=os.pathsep.join(paths))
    options = '[state_machine.options]\nfile_name = "other.fs"\n'
    (tmp_path / "node.toml").write_text(blocks("toml")[0] + options)
    shell.run("dengine-sm new zodb --engine")
    code = re.sub(r"return \[key_value_backend.*", "return [backend]", "\n".join(blocks("python")))
    (tmp_path / "dengine-sm-zodb/dengine_sm_zodb.py").write_text(code)
    offline = "--no-deps --no-index --no-build-isolation --disable-pip-version-check"
    shell.run(f"python -m pip install {offline} --target site ./dengine-sm-zodb")

    with shell.node("--config node.toml"):
        observed = shell.run("dengine-sm put greeting hello >/dev/null; dengine-sm get greeting")

    assert observed == "hello"
    assert list((tmp_path / "data").rglob("other.fs"))
