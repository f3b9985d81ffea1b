"""A dollar sign in a secret among the options of a log is not taken for a variable."""

import attrs
import pytest

from dengine_sm import ConfigError
from dengine_sm.config import LogSection, NodeConfig
from dengine_sm.plugins import LogBackend, find
from dengine_sm.plugins._locations import log_urls


def located(engine, **options):
    return log_urls.located(NodeConfig(log=LogSection(engine=engine, options=options))).log.options


@pytest.mark.parametrize(("name", "scheme"), [("servers", "nats"), ("monitoring", "http")])
def test_the_login_in_an_address(name, scheme):
    options = {name: [f"{scheme}://ann:a$BC9x@127.0.0.1:1"]}
    assert located("nats", **options) == options

    with pytest.raises(ConfigError, match="has a variable"):
        located("nats", **{name: [f"{scheme}://$HOST:1", f"{scheme}://ann:a@$HOST:1"]})


def test_an_option_that_the_plugin_declares_as_secret(monkeypatch):
    @attrs.frozen
    class Options:
        login: str = attrs.field(default="", repr=False)
        table: str = ""

    backend = attrs.evolve(find(LogBackend, "etcd"), options=Options)
    monkeypatch.setattr(log_urls, "find", lambda *_: backend)

    assert located("etcd", login="a$BC9x") == {"login": "a$BC9x"}
    with pytest.raises(ConfigError, match=r"log\.options\.table: has a variable"):
        located("etcd", login="a$BC9x", table="$STAGE")
