"""Options, and members with users, TLS and low limits."""

from __future__ import annotations

import shutil
import subprocess

import pytest
from dengine_sm_etcd import EtcdLogOptions
from dengine_sm_etcd._endpoint import NoSpaceError
from dengine_sm_etcd._store import EtcdStore
from etcd_machinery import members, shorten_searches
from support.cli import cli

from dengine_sm import CommitLogError, ConfigError
from dengine_sm._rpc.etcd import pb
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.store import Place, RecordTooLargeError, StoreUnavailableError

SECRET = "hunter2-secret"


async def refusal(etcd, **changes):
    with pytest.raises(CommitLogError) as caught:
        await etcd.open_once(**changes)
    assert SECRET not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("endpoints = []", "endpoints is empty"),
        ('endpoints = ["host"]', "endpoint 1 is not HOST:PORT"),
        (f'endpoints = ["host:1", "https://me:{SECRET}@host:1"]', "endpoint 2 is not HOST:PORT"),
        ('endpoints = ["http://host:1", "https://host:2"]', "asks for TLS"),
        ('prefix = "a@b"', "no '@'"),
        (f'password = "{SECRET}"', "both user and password"),
        ('tls_key = "key.pem"', "tls_key needs tls_cert"),
        (f'user = "me"\npassword = "{SECRET}"', '"password" = "<hidden>"'),
    ],
)
def test_config_show_names_what_is_wrong_and_no_secret(tmp_path, options, message):
    (file := tmp_path / "node.toml").write_text(f'[log]\nengine = "etcd"\n[log.options]\n{options}')

    output = "".join(cli("config", verb, file, code=None).output for verb in ("show", "check"))

    assert message in output
    assert SECRET not in output


@pytest.mark.slow
async def test_a_user_needs_only_the_prefix_and_renews_its_token(tmp_path):
    user = {"user": "shop", "password": SECRET}
    with members(tmp_path, 1) as etcd:
        async with etcd.opened(**user) as early:  # before authentication is on
            rights = {"permType": "READWRITE", "key": b"/log/", "range_end": b"/log0"}
            for request in (
                pb.AuthUserAddRequest(name="root", password="root", options={}),
                pb.AuthRoleAddRequest(name="root"),
                pb.AuthUserGrantRoleRequest(user="root", role="root"),
                pb.AuthUserAddRequest(name="shop", password=SECRET, options={}),
                pb.AuthRoleAddRequest(name="log"),
                pb.AuthRoleGrantPermissionRequest(name="log", perm=rights),
                pb.AuthUserGrantRoleRequest(user="shop", role="log"),
                pb.AuthEnableRequest(),
            ):
                await early._link.call(request)
            assert await early.tail(Place()) == 0

        async with etcd.node(tmp_path, **user) as node:
            await node.propose(encode_command(Put(b"before", b"")))
            await node.take_snapshot()
            etcd.kill(0)  # a member forgets its tokens
            etcd.start_member(0)
            await node.propose(encode_command(Put(b"after", b"")))
        async with etcd.node(tmp_path, "new", **user) as node:
            assert [key for key, _ in (await node.scan()).entries] == [b"after", b"before"]

        assert "set log.options.user" in await refusal(etcd)
        assert "check log.options.user" in await refusal(etcd, user="root", password=SECRET)
        assert "readwrite on log.options.prefix" in await refusal(etcd, prefix="/other/", **user)


@pytest.mark.slow
async def test_tls_verifies_both_sides(tmp_path, monkeypatch):
    if not shutil.which("openssl"):
        pytest.skip("needs the command openssl")
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=shop"
    names = ["-addext", "subjectAltName=IP:127.0.0.1", "-out", certificate, "-keyout", key]
    subprocess.run([*command.split(), *names], check=True, capture_output=True)
    tls = {"tls_ca": certificate, "tls_cert": certificate, "tls_key": key}
    with members(tmp_path, 1) as etcd:
        etcd.kill(0)
        flags = f"--cert-file={certificate}", f"--key-file={key}", "--client-cert-auth"
        url = f"--listen-client-urls=https://127.0.0.1:{etcd.ports[0]}"
        etcd.start_member(0, *flags, url, f"--trusted-ca-file={certificate}")

        async with etcd.node(tmp_path, **tls) as node:
            await node.propose(encode_command(Put(b"key", b"")))

        shorten_searches(monkeypatch)
        with pytest.raises(CommitLogError, match="accept your certificate") as caught:
            await etcd.node(tmp_path, tls_ca=certificate, timeout_s=1000).start()
        assert caught.value.is_lasting
        assert "certificate verify failed" in await refusal(etcd, **{**tls, "tls_ca": None})
    with pytest.raises(ConfigError, match="cannot load tls_ca"):
        await EtcdStore(EtcdLogOptions(tls_ca=key)).open("")
    encrypt = "openssl", "pkey", "-aes128", "-passout", "pass:word", "-in", key, "-out"
    subprocess.run([*encrypt, encrypted := tmp_path / "encrypted.pem"], check=True)
    with pytest.raises(ConfigError, match="the key is encrypted"):
        await EtcdStore(EtcdLogOptions(tls_cert=certificate, tls_key=encrypted)).open("")


@pytest.mark.slow
async def test_limits_are_named_and_a_full_etcd_is_still_read(tmp_path):
    limits = "--max-request-bytes=131072", "--quota-backend-bytes=2000000", "--max-txn-ops=5"
    with members(tmp_path, 1, *limits) as etcd:
        async with etcd.opened() as unaware:
            for size in 200_000, unaware.max_record_bytes:
                with pytest.raises(
                    RecordTooLargeError, match=r"set log\.options\.max_request_bytes"
                ):
                    await unaware.append(1, "log", bytes(size), Place())

        async with etcd.opened(max_request_bytes=131072) as store:
            data, last = bytes(store.max_record_bytes), 0
            with pytest.raises(CommitLogError, match=r"\(NOSPACE\)\. Run 'etcdctl compact'"):
                while True:
                    last = await store.append(last + 1, "log", data, Place(last))

            assert last == await store.tail(Place())
            assert data == (await store.read(Place(last - 1)))[0].data
            assert last == await store.append(last, "log", data, Place(last - 1))


async def test_an_append_is_in_doubt_if_etcd_is_full_and_then_silent():
    class FullThenSilent:
        """No real cluster can be made to fail between these two calls."""

        def __init__(self):
            self.errors = [StoreUnavailableError("no leader", is_in_doubt=False), NoSpaceError()]

        async def choose(self):
            pass

        async def version(self):
            return "3.7.0"

        async def call(self, request):
            raise self.errors.pop()

    store = EtcdStore(EtcdLogOptions())
    store._link, store._head_value = FullThenSilent(), b"head"
    store._known_revision = 0

    with pytest.raises(StoreUnavailableError) as caught:
        await store.append(1, "log", b"x", Place())
    assert caught.value.is_in_doubt
