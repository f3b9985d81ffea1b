"""The users of 0.14.0 keep their logins, and their data stays closed."""

from __future__ import annotations

import subprocess
import urllib.request

import attrs
import pytest
from releases.processes import Release, unpacked
from support.cli import cli
from support.ports import free_port

from dengine_sm import NodeConfig
from dengine_sm.config import NodeSection, ServerSection

TOKEN = "of the settings, and long enough"


@pytest.mark.slow
def test_a_user_with_a_token_closes_the_data_and_the_error_names_the_way_back(
    tmp_path, monkeypatch
):
    old = unpacked(tmp_path, "63ffb0d")
    address = f"127.0.0.1:{free_port()}"
    without_token = NodeConfig(
        NodeSection(data_dir=tmp_path / "data"), server=ServerSection(listen=address)
    )
    with_token = attrs.evolve(without_token, server=ServerSection(listen=address, root_token=TOKEN))
    monkeypatch.setenv("DENGINE_SM_TARGET", address)

    def old_cli(*words):
        command = ["env", f"DENGINE_SM_TOKEN={TOKEN}", *old.python, "-m", "dengine_sm.cli", *words]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    with old.node(without_token) as node:
        node.wait_ready()
        old_cli("put", "a", "1")
        old_cli("user", "add", "shop", "--role", "read:a")
        as_shop = {"DENGINE_SM_TOKEN": old_cli("user", "token", "shop")}
        node.stop()

    refused = Release().run("-m", "dengine_sm.cli", "run", "--config", tmp_path / "data.toml")
    assert refused.returncode == 3
    assert "set [server] root_token" in refused.stderr

    with Release().node(with_token) as node:
        node.wait_ready()
        assert cli("get", "a", env=as_shop).stdout == "1\n"
        login = {"authorization": f"Bearer {TOKEN}"}
        disable = urllib.request.Request(f"http://{address}/v3/auth/disable", b"{}", login)
        urllib.request.urlopen(disable).close()
        node.stop()

    with old.node(without_token) as node:  # after a rollback, the users are still readable
        node.wait_ready()
        assert old_cli("user", "list").split() == ["shop", "read:a"]
