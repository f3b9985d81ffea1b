"""URLs in the forms that providers hand out, against a local server with TLS and SCRAM."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest
from postgres_machinery import databases

from dengine_sm import CommitLogError, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="needs the program openssl")
PUT = encode_command(Put(b"k", b"v"))
ACCESS = """hostssl all plain 127.0.0.1/32 password
hostssl all certified 127.0.0.1/32 cert map=names
host all all 127.0.0.1/32 scram-sha-256
"""


@pytest.fixture(scope="module")
def server(template):
    with databases(standbys=0, template=template) as database:
        server, data = database.primary, database.primary.directory / "data"
        server.sql(
            f"ALTER ROLE dengine PASSWORD '{server.password}'",
            f"CREATE ROLE plain SUPERUSER LOGIN PASSWORD '{server.password}'",
            "CREATE ROLE certified SUPERUSER LOGIN",
        )
        server.stop()
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        command += " -subj /CN=localhost -keyout server.key -out server.crt"
        subprocess.run(command.split(), cwd=data, check=True, capture_output=True)
        os.chown(data / "server.key", data.stat().st_uid, -1)
        (data / "pg_hba.conf").write_text(ACCESS)
        (data / "pg_ident.conf").write_text("names localhost certified\n")
        server.start(ssl="on", ssl_ca_file="server.crt")
        yield server


def node_at(url, directory):
    config = NodeConfig(node=NodeSection(data_dir=directory), log=LogSection(url=url))
    return NodeBuilder(config).build()


def url_of(server, query, scheme="postgresql", user="dengine", host="localhost"):
    return f"{scheme}://{user}:{server.password}@{host}:{server.port}/postgres?{query}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "query"),
    [
        ("postgresql", "sslmode=require&channel_binding=require&options=-c%20work_mem%3D7MB"),
        ("postgres", "sslrootcert=system&connect_timeout=10"),
        ("postgresql+asyncpg", "ssl=require"),
        ("postgres", "sslmode=require&pgbouncer=true&schema=shop"),
        ("postgresql+psycopg", "keepalives=1&keepalives_idle=30&tcp_user_timeout=9000&ssl=true"),
    ],
)
async def test_a_url_works_and_is_encrypted(server, tmp_path, monkeypatch, scheme, query):
    monkeypatch.setenv("SSL_CERT_FILE", str(server.directory / "data/server.crt"))
    monkeypatch.setenv("PGSSLMODE", "verify-full" if "system" in query else "disable")
    encrypted = """SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)
        WHERE application_name = 'shop'"""
    large = os.urandom(1 << 20)

    async with node_at(url_of(server, f"{query}&application_name=shop", scheme), tmp_path) as node:
        await node.propose(encode_command(Put(b"k", large)))

        assert await node.read(b"k") == large
        assert server.sql(encrypted) == "t"


@pytest.mark.parametrize(
    ("query", "changes", "cause"),
    [
        ("sslmode=disable&channel_binding=require", {}, "channel binding required"),
        ("sslmode=require&channel_binding=require", {"user": "plain"}, "channel binding required"),
        ("sslmode=verify-full&sslrootcert={crt}", {"host": "127.0.0.1"}, "does not match host"),
        ("connection_limit=5", {}, 'unrecognized configuration parameter "connection_limit"'),
        ("hostaddr=localhost", {}, 'could not parse network address "localhost"'),
        ("keepalives_idle=soon", {}, "keepalives_idle"),
    ],
)
async def test_what_a_url_demands_is_enforced(server, tmp_path, caplog, query, changes, cause):
    url = url_of(server, query.format(crt=server.directory / "data/server.crt"), **changes)

    with pytest.raises(CommitLogError, match=cause) as refusal:
        await node_at(url, tmp_path).start()

    assert "cannot open" not in str(refusal.value), "it was retried"
    assert server.password not in f"{refusal.value!r} {caplog.text}"


async def test_a_client_key_works_only_if_others_cannot_read_it(server, tmp_path):
    data, key = server.directory / "data", tmp_path / "key"
    shutil.copy(data / "server.key", key)
    query = f"sslmode=require&sslcert={data}/server.crt&sslkey={key}&schema=certified"
    url = url_of(server, query, user="certified")

    key.chmod(0o644)
    with pytest.raises(CommitLogError, match=r"has group or world access.*0600") as refusal:
        await node_at(url, tmp_path / "node").start()

    assert str(key) in str(refusal.value)
    assert "cannot open" not in str(refusal.value), "it was retried"
    assert server.password not in str(refusal.value)

    key.chmod(0o600)
    async with node_at(url, tmp_path / "node") as node:
        await node.propose(PUT)

        assert await node.read(b"k") == b"v"


@pytest.mark.parametrize(
    ("parts", "newline", "named_by"),
    [(("crt", "key"), "\n", "url"), (("key", "crt"), "\r\n", "variable")],
)
async def test_one_file_may_have_the_certificate_and_its_key(
    server, tmp_path, monkeypatch, parts, newline, named_by
):
    both, query = tmp_path / "client.pem", "sslmode=require&schema=certified"
    texts = [(server.directory / f"data/server.{part}").read_text() for part in parts]
    both.write_text("Bag Attributes\n".join(texts), newline=newline)
    both.chmod(0o600)
    if named_by == "url":
        query += f"&sslcert={both}"
    else:
        monkeypatch.setenv("PGSSLCERT", str(both))

    async with node_at(url_of(server, query, user="certified"), tmp_path / "node") as node:
        await node.propose(PUT)


@pytest.mark.slow
@pytest.mark.parametrize("pgbouncer", [False, True])
async def test_fsync_off_works_with_the_option_that_the_refusal_names(
    database, tmp_path, pgbouncer
):
    url = f"{database.primary.dsn()}?schema={database.schema}&pgbouncer={pgbouncer}"
    database.set("fsync", "off")
    try:
        async with node_at(f"{url}&allow_fsync_off=true", tmp_path / "a") as node:
            await node.propose(PUT)
            await node.take_snapshot()
            assert await node.read(b"k") == b"v"
            assert "error" not in await node.describe_log()

            with pytest.raises(CommitLogError, match=r"fsync is off.*allow_fsync_off=true"):
                await node_at(url, tmp_path / "b").start()
    finally:
        database.set("fsync", "on")
