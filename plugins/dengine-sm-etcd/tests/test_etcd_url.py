"""URLs and endpoints, as users write them."""

from __future__ import annotations

import traceback

import pytest
from dengine_sm_etcd import EtcdLogOptions, dengine_sm_commit_logs

from dengine_sm import ConfigError, Machine, command, connect
from dengine_sm.plugins import structure_options

(BACKEND,) = dengine_sm_commit_logs()
SECRET = "hunter2"


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


def options_of(url):
    return structure_options(BACKEND, BACKEND.url_options(url))


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("etcd://a", {}),
        ("ETCD://A:2379/", {}),
        ("etcd://a:1,b,[::1]:3,[::2]", {"endpoints": ["a:1", "b:2379", "[::1]:3", "[::2]:2379"]}),
        ("etcds://a,b:2", {"endpoints": ["https://a:2379", "https://b:2"]}),
        ("etcd+https://a", {"endpoints": ["https://a:2379"]}),
        ("etcd+http://a", {"endpoints": ["http://a:2379"]}),
        ("etcd://a/shop", {"prefix": "/shop/"}),
        ("etcd://a/shop/", {"prefix": "/shop/"}),
        ("etcd://a/caf%C3%A9/x%3F", {"prefix": "/café/x?/"}),
        ("etcd://a?prefix=shop+1", {"prefix": "shop+1"}),
        ("etcd://m%40e:p%2F%23:@,+@a", {"user": "m@e", "password": "p/#:@,+"}),
        ("etcd://a?compact=true&timeout_s=1m", {"compact": True, "timeout_s": 60}),
        ("etcd://a?quota_bytes=1GiB&", {"quota_bytes": 1 << 30}),
    ],
)
def test_a_url_stands_for_options(url, expected):
    assert options_of(url) == EtcdLogOptions(**{"endpoints": ["a:2379"], **expected})


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("etcd://", "host 1 of the URL"),
        (f"etcd://me:{SECRET}@a,,b", "host 2 of the URL"),
        (f"etcd://me:{SECRET}", "host 1 of the URL"),
        ("etcd://a:65536", "host 1 of the URL"),
        ("etcd://::1", "host 1 of the URL"),
        (f"etcd://me:1/{SECRET}@a", "percent-encode"),
        (f"etcd://me:1?{SECRET}=@a", "percent-encode"),
        (f"etcd://me:1#{SECRET}@a", "percent-encode"),
        (f"etcd://me:{SECRET}%ff@a", "not UTF-8"),
        (f"etcd://:{SECRET}@a", "both user and password"),
        (f"etcd://a?password=x&{SECRET}=", "password is no parameter"),
        (f"etcds+http://me:{SECRET}@a", "one of the schemes"),
        ("etcd+http://a?tls_ca=ca.pem", "asks for TLS"),
        ("etcd://a?compact", "has no value"),
        ("etcd://a/shop?prefix=/other/", "sets 'prefix' twice"),
        (f"etcd://me:{SECRET}@a?compat=true", "did you mean 'compact'"),
    ],
)
def test_a_bad_url_is_explained_without_its_password(url, message):
    with pytest.raises((ValueError, ConfigError), match=message) as caught:
        options_of(url)

    assert SECRET not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("given", ["a:1, HTTP://b:2,", ["a:1", "HTTP://b:2"]])
def test_endpoints_are_a_list_or_text_with_commas(given):
    assert structure_options(BACKEND, {"endpoints": given}).endpoints == ("a:1", "http://b:2")


@pytest.mark.slow
def test_hosts_share_a_machine_through_its_url(etcd, tmp_path, monkeypatch, caplog):
    url = f"etcd://me:{SECRET}@{','.join(etcd.options()['endpoints'])}{etcd.prefix}"
    caplog.set_level("DEBUG")

    for count in 1, 2:
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / f"host-{count}"))
        with connect(Counter, url).serve() as counter:
            assert counter.execute(Counter.add) == count

    assert SECRET not in caplog.text
    for path in tmp_path.rglob("*"):
        assert SECRET not in str(path)
        assert not (path.is_file() and SECRET.encode() in path.read_bytes())
