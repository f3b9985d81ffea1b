"""A setting that was removed gets the error for an unknown one, wherever it is given."""

import json

import pytest

from dengine_sm import ConfigError, NodeBuilder, NodeConfig, load_config
from dengine_sm.plugins import Backend, LogBackend, find

OF_SECTIONS = {
    "node": {
        "max_in_flight": 8192,
        "max_batch_entries": 4096,
        "max_batch_bytes": 4096,
        "apply_chunk_entries": 1024,
    },
    "state_machine": {"validate": "preflight", "require_certificate": "off", "certificate": "a"},
    "snapshot": {
        "every_entries": 1000,
        "every_bytes": 4096,
        "every_seconds": 60,
        "cleanup_retain_count": 2,
        "keep_log_entries": 1000,
    },
    "server": {"max_message_bytes": 4096},
}
OF_BACKENDS = {
    "file": {"durability": "on_flush", "segment_bytes": 4096, "checkpoint_bytes": 4096},
    "sqlite": {"durability": "on_flush"},
    "lmdb": {"durability": "on_flush"},
    "rocksdb": {"durability": "on_flush", "binding": "rocksdict", "statistics": False},
}
OF_NATS = {
    "sync": "verified",
    "outcome_timeout_s": 30,
    "connect_timeout_s": 10,
    "publish_timeout_s": 2,
    "silence_s": 3,
    "appends_in_flight": 16,
    "forget_node_s": 300,
    "node": "one",
}


def rows_of(tables):
    return [(owner, *setting) for owner, table in tables.items() for setting in table.items()]


@pytest.fixture(params=["file", "variables"])
def build(request, tmp_path):
    """Return a function that builds a node from dotted settings, and does not start it."""

    def build(settings):
        settings = {"node.data_dir": str(tmp_path / "data"), **settings}
        if request.param == "file":
            lines = [f"{name} = {json.dumps(value)}" for name, value in settings.items()]
            (tmp_path / "node.toml").write_text("\n".join(lines))
            config = load_config(tmp_path / "node.toml", environ={})
        else:
            variables = {
                f"DENGINE_SM__{name.replace('.', '__').upper()}": str(value)
                for name, value in settings.items()
            }
            config = load_config(environ=variables)
        return NodeBuilder(config).build()

    return build


@pytest.mark.parametrize(("section", "name", "value"), rows_of(OF_SECTIONS))
def test_a_key_of_a_section(build, section, name, value):
    with pytest.raises(ConfigError, match=f"{section}: unknown name '{name}'"):
        build({f"{section}.{name}": value})

    with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
        type(getattr(NodeConfig(), section))(**{name: value})


@pytest.mark.parametrize(("backend", "name", "value"), rows_of(OF_BACKENDS))
def test_an_option_of_a_backend(build, backend, name, value):
    if backend != "file":
        pytest.importorskip(f"dengine_sm_{backend}")

    with pytest.raises(ConfigError, match=f"state_machine.options: unknown name '{name}'"):
        build({"state_machine.backend": backend, f"state_machine.options.{name}": value})

    with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
        find(Backend, backend).options(**{name: value})


@pytest.mark.parametrize(("name", "value"), OF_NATS.items())
def test_an_option_of_nats(build, name, value):
    pytest.importorskip("dengine_sm_nats")

    with pytest.raises(ConfigError, match=f"log.options: unknown name '{name}'"):
        build({"log.engine": "nats", f"log.options.{name}": value})

    with pytest.raises(ConfigError, match="parameter 1 of the URL is unknown"):
        build({"log.url": f"nats://nats.invalid/shop?{name}={value}"})

    with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
        find(LogBackend, "nats").options(**{name: value})
