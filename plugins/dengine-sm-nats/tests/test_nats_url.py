"""`nats://` URLs."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme
from dengine_sm_nats._local import spawn
from dengine_sm_nats._url import url_options
from dengine_sm_nats.options import NatsLogOptions
from nats_machinery import Servers

from dengine_sm import CommitLogError, ConfigError, Machine, command, connect
from dengine_sm.config._structuring import structure

ONE = ["nats://a:4222"]


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


def add(url, **keywords):
    with connect(Counter, url, **keywords).serve() as counter:
        return counter.execute(Counter.add)


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))


@contextmanager
def development_server(directory, port, settings=""):
    config = directory / "server.conf"
    config.write_text(
        f'listen: "127.0.0.1:{port}"\n'
        f'jetstream {{ store_dir: "{directory}/store", max_file_store: 32GB }}\n{settings}'
    )
    server = spawn([Path(sys.executable).with_name("nats-server"), "-c", config], directory / "log")
    try:
        yield f"127.0.0.1:{port}"
    finally:
        server.kill()
        server.wait()


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("nats://a", {"servers": ONE}),
        ("NATS://A:4222/\n", {"servers": ONE}),
        (
            "nats+tls://a:1,[::1]/shop",
            {"servers": ["tls://a:1", "tls://[::1]:4222"], "stream": "shop"},
        ),
        ("nats://me:p%2F@:+@a", {"servers": ONE, "user": "me", "password": "p/@:+"}),
        ("nats://t@a,nats://t@b:1", {"servers": [*ONE, "nats://b:1"], "token": "t"}),
        (
            "nats://a?replicas=1&require_sync=false&max_bytes=1GiB&timeout_s=0.5",
            {
                "servers": ONE,
                "replicas": 1,
                "require_sync": False,
                "max_bytes": 1 << 30,
                "timeout_s": 0.5,
            },
        ),
        (
            "nats://a/?monitoring=http://u:p@a:1,http://b:1",
            {"servers": ONE, "monitoring": ["http://u:p@a:1", "http://b:1"]},
        ),
    ],
)
def test_a_url_stands_for_options(url, expected):
    assert NatsLogOptions(**expected) == structure(NatsLogOptions, url_options(url), where="")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("nats+ws://s3cret@a", "begins with nats://"),
        ("nats://s3cret@", "malformed host"),
        ("nats://s3cret@a:65536", "malformed host"),
        ("nats://me:s3cret/x@a", "malformed host"),
        ("nats://me:1/s3cret@a", "names the stream"),
        ("nats://me:1?s3cret@a", "parameter 1 of the URL is unknown"),
        ("nats://me:1#s3cret@a", "has a '#'"),
        ("nats://s3cret@a,nats://other@b", "different credentials"),
        ("nats://s3cret@a?token=s3cret", "gives token twice"),
        ("nats://s3cret@a?replicas", "replicas has no value"),
        ("nats://me:s3cret@a?token=s3cret", "either a token, or a user"),
    ],
)
def test_a_wrong_url_is_refused_without_its_secret(url, message):
    with pytest.raises((ValueError, ConfigError), match=message) as caught:
        structure(NatsLogOptions, url_options(url), where="")

    assert "s3cret" not in str(caught.value)


@pytest.mark.slow
def test_a_development_server_works_with_the_parameters_that_the_refusal_names(tmp_path, port):
    with development_server(tmp_path, port) as address:
        with pytest.raises(CommitLogError, match=r"'\?replicas=1&require_sync=false'"):
            add(f"nats://{address}")
        with pytest.raises(CommitLogError, match="set 'replicas=1'"):
            add(f"nats://{address}?require_sync=false")
        assert add(f"nats://{address}?replicas=1&require_sync=false") == 1
        with pytest.raises(CommitLogError, match="set 'replicas=1'"):
            add(f"nats://{address}?require_sync=false")


@pytest.mark.slow
def test_a_token_goes_over_tls_and_into_no_message_or_file(tmp_path, port, caplog):
    caplog.set_level("DEBUG")
    authority, pem = trustme.CA(), tmp_path / "server.pem"
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    settings = (
        f'tls {{ cert_file: "{pem}", key_file: "{pem}" }}\nauthorization {{ token: "s3cret/" }}'
    )
    rest = f"shop?replicas=1&require_sync=false&tls_ca={tmp_path}/ca.pem"

    with development_server(tmp_path, port, settings) as address:
        assert add(f"nats+tls://s3cret%2F@{address}/{rest}") == 1
        with pytest.raises(CommitLogError, match="Authorization") as caught:
            add(f"nats+tls://s3cret@{address}/{rest}")

    cached = [*(tmp_path / "cache").rglob("*")]
    assert cached
    assert "s3cret" not in f"{caught.value} {caplog.text} {cached}"
    assert not [one for one in cached if one.is_file() and b"s3cret" in one.read_bytes()]


@pytest.mark.slow
def test_three_servers_tell_that_a_log_is_missing(tmp_path):
    with Servers(tmp_path / "servers") as servers:
        options = servers.options()
        url = f"{','.join(options['servers'])}/%s?monitoring={','.join(options['monitoring'])}"

        assert add(url % "shop") == 1
        assert add(url % "shop", create=False) == 2
        with pytest.raises(CommitLogError, match="creating a log is forbidden"):
            add(url % "typo" + "&timeout_s=4", create=False)
