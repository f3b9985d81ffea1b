"""A running node outlasts each refusal of a real server, and reads its credentials again."""

import asyncio
import base64
import json
import math
import os
import re
import secrets
import time
from contextlib import aclosing
from datetime import timedelta

import nkeys
import pytest
from cluster import guarded_logs
from cluster.guarded_logs import Servers, certify
from support.polling import until_async
from support.sums import Sum
from support.urls import Counter
from support.variants import usually

from dengine_sm import (
    CommitLogError,
    DEngineError,
    NodeBuilder,
    NodeConfig,
    after_commit,
    command,
    connect_async,
    every,
    task,
)
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.log._outage import noted_cause
from dengine_sm.node._readiness import why_not_ready

pytestmark = pytest.mark.slow
NEVER_S = 1000
CAUSES = {
    ("postgres", "login"): "authentication failed",
    ("postgres", "permission"): "permission denied",
    ("postgres", "limit"): "too many connections",
    ("postgres", "error"): "out of memory",
    ("etcd", "login"): "authentication failed",
    ("etcd", "permission"): "permission denied",
    ("nats", "login"): "authorization violation",
    ("nats", "permission"): "violation for publish",
    ("nats", "subscription"): "violation for subscription",
    ("nats", "limit"): "max(imum)?.connections",
    ("nats", "error"): "the stream",
}
USUAL = (
    ("etcd", "login"),
    ("postgres", "permission"),
    ("postgres", "error"),
    ("nats", "error"),
    ("nats", "subscription"),
    ("nats", "limit"),
)
REFUSED_LOGIN = {
    "postgres": "password authentication failed",
    "etcd": "invalid password",
    "nats": "authentication error",
}


@task
def nothing() -> None:
    pass


class Busy(Counter, version=2):
    ticks: int = 0

    @every(timedelta(seconds=1))
    @command
    def tick(self) -> None:
        self.ticks += 1
        after_commit(nothing)


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def name():
    return f"log_{secrets.token_hex(4)}"


def cause_in(cache):
    return " ".join(noted_cause(one.parent) for one in cache.rglob("LOCK")).lower()


async def add(service):
    """Commit a command. One that begins just after a remedy may still get the lasting error."""

    async def attempt():
        try:
            await service.execute(b"add 1" if "Custom" in type(service).__name__ else Busy.add)
        except DEngineError as exc:
            assert exc.is_lasting
            return False
        return True

    await until_async(attempt)


async def outlast(log, name, kind, cause, machine, cache):
    async with connect_async(machine, log.url(name), timeout_s=NEVER_S).serve() as service:
        worker = service._dispatcher().worker
        node = worker.node
        await add(service)
        with log.refusals[kind](name):
            await until_async(lambda: re.search(cause, cause_in(cache)) or node._core.failure)
            if machine is Busy:  # its timer and its tasks meet the refusal too
                await until_async(lambda: node.outage)
                assert await why_not_ready(node._core)
        await add(service)

        watched = service.watch(b"total" if machine is Sum else Busy.read)
        async with aclosing(watched):
            before = int(await anext(watched))
            await add(service)
            assert int(await anext(watched)) == before + 1
        assert worker.node is node
        await until_async(lambda: not cause_in(cache))


@pytest.mark.parametrize("machine", usually([Sum, Busy], Sum))
@pytest.mark.parametrize("case", usually(CAUSES, *USUAL), ids="-".join)
async def test_a_running_node_outlasts_a_refusal(case, machine, name, tmp_path, cache):
    with getattr(guarded_logs, case[0])(tmp_path) as log:
        await outlast(log, name, case[1], CAUSES[case], machine, cache)


@pytest.mark.parametrize("engine", usually(REFUSED_LOGIN, "nats"))
async def test_refused_logins_back_off_while_a_call_waits(engine, name, tmp_path):
    def refused():
        return log.output.read_text().count(REFUSED_LOGIN[engine])

    with getattr(guarded_logs, engine)(tmp_path) as log:
        async with connect_async(Sum, log.url(name), timeout_s=NEVER_S).serve() as service:
            began_s = time.monotonic()
            with log.refusals["login"](name):
                await until_async(refused)
                call = asyncio.create_task(service.execute(b"add 1"))
                await asyncio.wait([call], timeout=1.6)
                count, took_s = refused(), time.monotonic() - began_s

            assert await call == b"1"
            # The pauses double from 0.1 s; three logins may be under way at the first refusal.
            assert count <= 3 + math.log2(took_s / 0.1 + 1) + took_s // 5


async def test_logins_back_off_if_nats_ends_each_connection(name, tmp_path, cache):
    with guarded_logs.nats(tmp_path) as log:
        async with connect_async(Sum, log.url(name), timeout_s=NEVER_S).serve() as service:
            counts = service._dispatcher().worker.node._core.log.store.servers.client.stats
            with log.refusals["subscriptions"](name):
                began_s = time.monotonic()
                await until_async(lambda: counts["reconnects"] >= 4)

                assert time.monotonic() - began_s > 1  # the pauses are 0.2, 0.4 and 0.8 s
            assert await service.execute(b"add 1") == b"1"


@pytest.mark.parametrize("engine", REFUSED_LOGIN)
async def test_renewed_certificates_are_read_again(engine, name, tmp_path, cache, caplog):
    def copy(length=None):
        """Replace the files as Kubernetes does: by changing a link to their folder."""
        (folder := tmp_path / secrets.token_hex(4)).mkdir()
        for one in "ca.pem", "client.crt", "client.key":
            (folder / one).write_bytes((tmp_path / one).read_bytes()[:length])
        (folder / "client.key").chmod(0o600)
        (tmp_path / "new").symlink_to(folder)
        (tmp_path / "new").replace(tmp_path / "mounted")

    files = "&sslcert={0}.crt&sslkey={0}.key"
    files = files if engine == "postgres" else files.replace("ssl", "tls_")
    with getattr(guarded_logs, engine)(tmp_path, asks_for_certificates=True) as log:
        copy()
        url = log.url(name, ca="mounted/ca.pem") + files.format(tmp_path / "mounted/client")
        async with connect_async(Sum, url, timeout_s=NEVER_S).serve() as service:
            node = service._dispatcher().worker.node
            certify(tmp_path)
            copy(100)
            log.restart()
            await until_async(lambda: "certificate" in cause_in(cache))
            assert engine == "postgres" or caplog.text.count("stays in force") == 1
            copy()

            assert await service.execute(b"add 1") == b"1"
            assert service._dispatcher().worker.node is node


@pytest.mark.exhaustive
async def test_a_password_file_is_read_again(name, tmp_path, cache):
    (file := tmp_path / "passwords").write_text("*:*:*:shop:secret")
    file.chmod(0o600)
    with guarded_logs.postgres(tmp_path) as log:
        url = f"{log.url(name, login='shop')}&passfile={file}"
        async with connect_async(Sum, url, timeout_s=NEVER_S).serve() as service:
            file.write_text("*:*:")
            with log.refusals["login"](name):
                await until_async(lambda: "no password supplied" in cause_in(cache))
                file.write_text("*:*:*:shop:another")

                assert await service.execute(b"add 1") == b"1"


@pytest.mark.parametrize("loss", usually(["SCHEMA {} CASCADE", "TABLE {}.log"], "TABLE {}.log"))
async def test_a_lost_log_stops_the_node(loss, name, tmp_path):
    with guarded_logs.postgres(tmp_path) as log:
        config = NodeConfig(NodeSection("a", tmp_path / "a"), log=LogSection(url=log.url(name)))
        await (node := NodeBuilder(config).build()).start()
        log.administer(f"DROP {loss.format(name)}")

        with pytest.raises(CommitLogError, match="does not exist"):
            await asyncio.wait_for(node.wait_stopped(), 60)


class Operator:
    """Issues the JWTs of a NATS operator with one account, whose limits are given by tier."""

    def __init__(self, directory, tiers, count=1):
        unlimited = dict.fromkeys(["subs", "data", "payload", "conn", "leaf"], -1)
        own, system, self.account = map(self.key, ["OPERATOR", "ACCOUNT", "ACCOUNT"])
        tier = {"disk_storage": 10**7, "streams": -1, "consumer": -1}
        limits = {
            system: unlimited,
            self.account: unlimited | {"tiered_limits": dict.fromkeys(tiers, tier)},
        }
        known = {
            one.public_key.decode(): self.token(own, one, "account", limits=limits[one])
            for one in limits
        }
        self.servers = Servers(directory, count)
        for config in self.servers.configs:
            config.write_text(
                f'{config.read_text()}operator: "{self.token(own, own, "operator")}"\n'
                f"system_account: {system.public_key.decode()}\n"
                f"resolver: MEMORY\nresolver_preload: {json.dumps(known)}\n"
            )

    @staticmethod
    def key(kind):
        prefix = getattr(nkeys, f"PREFIX_BYTE_{kind}")
        return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), prefix))

    @staticmethod
    def token(issuer, subject, kind, **claims):
        def encode(data):
            return base64.urlsafe_b64encode(data).rstrip(b"=")

        body = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode()}
        body["nats"] = {"type": kind, "version": 2, **claims}
        parts = [{"typ": "JWT", "alg": "ed25519-nkey"}, body]
        signed = b".".join(encode(json.dumps(one).encode()) for one in parts)
        return (signed + b"." + encode(issuer.sign(signed))).decode()

    def creds(self):
        user = self.key("USER")
        jwt = self.token(self.account, user, "user", subs=-1, data=-1, payload=-1)
        parts = {"NATS USER JWT": jwt, "USER NKEY SEED": user.seed.decode()}
        return "".join(f"-----BEGIN {k}-----\n{v}\n------END {k}------\n" for k, v in parts.items())


async def test_a_half_written_creds_file_is_a_passing_error(tmp_path):
    operator, file = Operator(tmp_path, ["R1"]), tmp_path / "user.creds"
    whole = operator.creds()
    with operator.servers as servers:
        options = {"credentials": file, "max_bytes": 5 << 20}
        file.write_text(whole[:-60])
        with pytest.raises(CommitLogError, match="expected a whole user JWT and seed") as caught:
            await servers.node(tmp_path, **options).start()
        assert caught.value.is_lasting and whole[-100:-60] not in str(caught.value)

        file.write_text(whole)
        async with servers.node(tmp_path, **options) as node:
            file.write_text(whole[:200])
            servers.kill(0)
            servers.start(0)
            await until_async(lambda: "whole user JWT" in noted_cause(tmp_path / "node"))
            file.write_bytes(operator.creds().replace("\n", "\r\n").encode())

            assert (await node.propose(b"")).succeeded


async def test_a_creds_file_may_be_empty_if_no_server_asks_for_it(tmp_path):
    (file := tmp_path / "user.creds").touch()
    with Servers(tmp_path, 1) as servers:
        async with servers.node(tmp_path, credentials=file) as node:
            assert (await node.propose(b"")).succeeded


async def test_a_tier_limits_the_bytes_of_one_replica(tmp_path):
    operator, file = Operator(tmp_path, ["R1", "R3"], 3), tmp_path / "user.creds"
    file.write_text(operator.creds())
    with operator.servers as servers:
        async with servers.node(tmp_path, credentials=file, max_bytes=9 << 20) as node:
            store = node._core.log.store
            await store.write_blob(chunk async for chunk in megabytes(3))

            async def account():
                space = await store.measure_space()
                return space if space.used_bytes >= 9_000_000 and "account" in space.setting else 0

            space = await until_async(account)
            assert space.limit_bytes == 3 * 10**7


async def megabytes(count):
    for _ in range(count):
        yield bytes(10**6)
