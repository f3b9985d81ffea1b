"""The image's health check, `deploy/ready.py`, passes exactly while the node is ready."""

import asyncio
import errno
import subprocess
import sys
from pathlib import Path

import pytest
import trustme
from support.disk import Disk
from support.nodes import node_on, put

from dengine_sm import CommitLogError
from dengine_sm.config import ServerSection
from dengine_sm.server import Access, NodeServer

SCRIPT = Path(__file__).parents[2] / "deploy/ready.py"


async def check(target, **settings):
    variables = {f"DENGINE_SM_{name.upper()}": str(value) for name, value in settings.items()}
    variables["DENGINE_SM_TARGET"] = target
    command = [sys.executable, "-IS", SCRIPT]
    finished = await asyncio.to_thread(
        subprocess.run, command, env=variables, capture_output=True, text=True
    )
    return finished.returncode, finished.stdout + finished.stderr


async def test_it_fails_with_the_reason_while_the_node_cannot_commit(tmp_path):
    disk = Disk(tmp_path)
    async with (
        node_on(tmp_path) as node,
        NodeServer(node) as server,
    ):
        assert await check(server.address) == (0, "ok\n")

        with disk:
            disk.refuse(errno.ENOSPC, 0)
            with pytest.raises(CommitLogError):
                await put(node, 0)
            code, output = await check(f"http://{server.address}")

    assert code == 1
    assert "No space left" in output


@pytest.mark.slow
async def test_it_needs_the_certificates_but_no_token(tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca := str(tmp_path / "ca.crt"))
    issued = authority.issue_cert("127.0.0.1")
    issued.private_key_and_cert_chain_pem.write_to_path(own := str(tmp_path / "node.pem"))
    section = ServerSection(tls_cert=own, tls_key=own, tls_client_ca=ca, root_token="t" * 20)

    async with (
        node_on(tmp_path / "data") as node,
        NodeServer(node, access=Access(section, node)) as server,
    ):
        with_all = await check(server.address, tls_ca=ca, tls_cert=own, tls_key=own)
        without_certificate, _ = await check(server.address, tls_ca=ca)
        without_tls, advice = await check(server.address)

    assert with_all == (0, "ok\n")
    assert without_certificate == without_tls == 1
    assert "DENGINE_SM_TLS_CA" in advice
