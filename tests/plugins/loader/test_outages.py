"""A database that is down at a start is a failure of the storage, and reveals no password."""

import socket
import threading
import traceback

import attrs
import pytest
from support.nodes import JournalEngine
from support.twenty_methods import Plain

from dengine_sm import (
    Backend,
    CorruptionError,
    NodeBuilder,
    NodeConfig,
    PluginError,
    StorageError,
    Survives,
)
from dengine_sm.config import NodeSection
from dengine_sm.kv import KeyValueOptions, key_value_backend
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Role
from dengine_sm.plugins._loader import load, trial_run

SECRETS = {"url": "db://me:hunter2@host/shop", "pin": "swordfish"}
QUOTE = "no answer from db://me:hunter2@host/shop for hunter2, swordfish or password=letmein"


class DriverError(Exception):
    pass


@attrs.frozen
class Options(KeyValueOptions):
    url: str = ""
    pin: str = attrs.field(default="", repr=False)


class InDirectory(JournalEngine):
    def __init__(self, directory, options):
        super().__init__(directory)


class OnServer(InDirectory):
    def destroy_state(self):
        pass


class CustomOnServer(Plain):
    def __init__(self, directory, options):
        super().__init__(directory)

    def destroy_state(self):
        pass


@pytest.fixture(params=[False, True], ids=["start", "check"])
def load_with(request, monkeypatch):
    def load_with(base, **methods):
        cls = type("Mine", (base,), methods)
        declare = Backend if base is CustomOnServer else key_value_backend
        backend = declare("mine", cls, survives=Survives.NOTHING, options=Options)
        monkeypatch.setattr(load, "find", lambda *_: backend)
        return load.backend_source("mine", SECRETS, is_thorough=request.param)

    return load_with


def raising(error):
    def method(*_):
        raise error(QUOTE)

    return method


def reveals_a_secret(error):
    shown = "".join(traceback.format_exception(error))
    return any(secret in shown for secret in ("hunter2", "swordfish", "letmein"))


@pytest.mark.parametrize(
    ("base", "method", "error"),
    [
        (OnServer, "open", StorageError),
        (OnServer, "open", OSError),
        (OnServer, "view", StorageError),
        (OnServer, "__init__", ConnectionRefusedError),
        (InDirectory, "open", socket.gaierror),
        (CustomOnServer, "start", StorageError),
    ],
)
def test_an_outage_is_a_storage_error(load_with, base, method, error):
    with pytest.raises(StorageError, match=r"'mine' is not available: .*no answer from") as raised:
        load_with(base, **{method: raising(error), "destroy_state": raising(error)})

    assert not reveals_a_secret(raised.value)


@pytest.mark.parametrize(
    ("base", "method", "error", "expected"),
    [
        (OnServer, "open", DriverError, "if the server is down, raise StorageError"),
        (OnServer, "open", CorruptionError, "CorruptionError"),
        (OnServer, "write", StorageError, "write"),
        (InDirectory, "open", FileNotFoundError, "FileNotFoundError"),
    ],
)
def test_another_failure_breaks_the_contract(load_with, base, method, error, expected):
    with pytest.raises(PluginError, match=expected) as raised:
        load_with(base, **{method: raising(error)})

    assert not reveals_a_secret(raised.value)


def test_a_server_that_never_answers_is_down(load_with, monkeypatch):
    monkeypatch.setattr(trial_run, "_TIMEOUT_S", 0.2)
    is_over = threading.Event()

    with pytest.raises(StorageError, match=r"not available: .*still busy"):
        load_with(OnServer, open=lambda self: is_over.wait())
    is_over.set()


async def test_an_outage_after_the_check_reveals_no_secret(load_with, tmp_path, monkeypatch):
    def open_unless_real(self):
        if self.path.is_relative_to(tmp_path):
            raise StorageError(QUOTE)
        JournalEngine.open(self)

    source = load_with(InDirectory, open=open_unless_real)
    monkeypatch.undo()
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path)))

    with pytest.raises(StorageError, match="no answer from") as raised:
        await build_as(Role(), builder, source).start()

    assert not reveals_a_secret(raised.value)
