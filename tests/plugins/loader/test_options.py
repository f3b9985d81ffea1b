"""An options class of ordinary types works, or an error names the field; nothing is misread."""

import dataclasses
import enum
import os
import ssl
from collections.abc import Collection, Sequence
from dataclasses import make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Literal, NamedTuple, NewType
from uuid import UUID

import attrs
import pytest
from support.nodes import JournalEngine, put
from support.wallets import node_of

from dengine_sm import Backend, ConfigError, PluginError, Survives
from dengine_sm.kv import KeyValueOptions, key_value_backend
from dengine_sm.plugins import structure_options
from dengine_sm.plugins._loader import load
from dengine_sm.plugins._loader.options import set_options, warn_of_unreadable


@dataclasses.dataclass
class Pool:
    size: int = 1


Mode = enum.StrEnum("Mode", ["FAST"])
Level = enum.IntEnum("Level", {"BEST": 9})


class Address(NamedTuple):
    host: str
    port: int = 5432


@attrs.frozen
class Retry:
    pause: timedelta = timedelta(0)


def backend_with(type_, name="x", **settings):
    field = attrs.field(default=None, type=type_, **settings)
    return Backend("mine", print, options=attrs.make_class("Options", {name: field}, frozen=True))


@pytest.mark.parametrize(
    ("type_", "written", "expected"),
    [
        (str | Path, "ca.pem", "ca.pem"),
        (str | os.PathLike[str] | None, Path("ca.pem"), Path("ca.pem")),
        (int | Path, "ca.pem", Path("ca.pem")),
        (int | str, 5, 5),
        (int | str, "5", "5"),
        (bool | float, 1, 1.0),
        (bool | str, "yes", "yes"),
        (int | Literal["auto"], "AUTO", "auto"),
        (str | list[str], ["a"], ["a"]),
        (timedelta, "1h30m", timedelta(minutes=90)),
        (timedelta | None, timedelta(1), timedelta(1)),
        (list[timedelta], ["500ms"], [timedelta(seconds=0.5)]),
        (Decimal, 0.1, Decimal("0.1")),
        (Decimal, "0.1234567890123456789", Decimal("0.1234567890123456789")),
        (date, "2030-01-31", date(2030, 1, 31)),
        (UUID, "0" * 31 + "7", UUID(int=7)),
        (Sequence[str], ["ab"], ("ab",)),
        (Collection[int], [1], (1,)),
        (frozenset[str], {"ab"}, frozenset({"ab"})),
        (tuple[str, int], ["db", 5432], ("db", 5432)),
        (tuple[str], ["a", "b"], ("a", "b")),
        (tuple[str, str], [], ()),
        (Address, ["db"], Address("db", 5432)),
        (Address, ["db", 1], Address("db", 1)),
        (Mode, "FAST", Mode.FAST),
        (Level, 9, Level.BEST),
        (dict[int, Mode], {"1": "fast"}, {1: Mode.FAST}),
        (dict, [["a", 1]], {"a": 1}),
        (Pool, {"size": 2}, Pool(2)),
        (range, range(3), range(3)),
    ],
)
def test_an_option_gets_the_value_that_was_written(type_, written, expected):
    backend = backend_with(type_)

    observed = structure_options(backend, {"x": written}).x

    assert (observed, type(observed)) == (expected, type(expected))
    assert structure_options(backend, {}).x is None


@pytest.mark.parametrize(
    ("type_", "written", "expected"),
    [
        (Sequence[str], "db1", "expected list, observed <hidden>"),
        (dict, ["ab"], "expected a table"),
        (Level, True, "expected int"),
        (Level, 3, "not a valid Level"),
        (set[str], "db1", "expected list"),
        (frozenset[str] | None, {"db1": 1}, "expected list"),
        (tuple[str, int], ["db", "5432"], "expected int"),
        (tuple[int, int], [1, 2, 3], "expected 2 items"),
        (int | str, 1.5, "expected int or str, observed <hidden>"),
        (int | str, True, "expected int or str"),
        (timedelta, 30, "expected a duration with a unit"),
        (timedelta, "30", "expected a duration such as"),
        (Decimal, 0.1234567890123456789, "in quotes if it is long"),
        (Decimal, True, "expected a number"),
        (date, "01/02/2030", "such as '2030-01-31'"),
        (Pool, {"sise": 2}, "did you mean 'size'"),
        (ssl.SSLContext, "ca.pem", r"can give a SSLContext; the plugin has to declare it as str"),
    ],
)
def test_a_value_that_does_not_fit_is_refused_by_its_name(type_, written, expected):
    with pytest.raises(ConfigError, match=rf"^state_machine\.options\.x.*{expected}"):
        structure_options(backend_with(type_), {"x": written})


@pytest.mark.parametrize(
    ("type_", "written"),
    [(type_, 731) for type_ in (str, bool, Level, Mode, timedelta, Pool, Path, list[int])]
    + [(type_, "a731") for type_ in (int, timedelta, Decimal, date, dict[int, int])]
    + [(list[str], ["a", 731]), (Pool, {"size": "731"}), (tuple[int, int], [1, 2, 731])],
)
def test_no_error_shows_a_value(type_, written):
    with pytest.raises(ConfigError, match=r"options\.x") as error:
        structure_options(backend_with(type_), {"x": written})

    assert "731" not in str(error.value)


def test_a_validator_does_not_show_a_value_either():
    with pytest.raises(ConfigError, match=r"must be < 5: <hidden>$"):
        structure_options(backend_with(int, validator=attrs.validators.lt(5)), {"x": 7})


def test_a_number_for_a_text_is_told_how_to_quote():
    with pytest.raises(ConfigError, match=r"""<hidden> \(int\); .* --option 'NAME="TEXT"'$"""):
        structure_options(backend_with(str | None), {"x": 123})


@pytest.mark.parametrize(
    ("type_", "written", "expected"),
    [
        (bool, "off", False),
        (Path | None, "~/ca.pem", Path.home() / "ca.pem"),
        (timedelta, "30s", timedelta(seconds=30)),
        (list[Decimal], ["0.1"], [Decimal("0.1")]),
        (list[Retry], [{"pause": "1s"}], [Retry(timedelta(seconds=1))]),
        (NewType("Ttl", timedelta), "1s", timedelta(seconds=1)),
        (str | Path, "ca.pem", "ca.pem"),
    ],
)
def test_a_converter_gets_a_value_of_the_declared_type(type_, written, expected):
    backend = backend_with(type_, converter=lambda value: ["converted", value])

    assert structure_options(backend, {"x": written}).x == ["converted", expected]


@pytest.mark.parametrize("type_", [ssl.SSLContext, list[ssl.SSLContext] | None, bytes])
def test_a_converter_gets_the_written_value_if_no_file_can_give_the_type(type_):
    backend = backend_with(type_, converter=lambda value: ["converted", value])

    assert structure_options(backend, {"x": "ca.pem"}).x == ["converted", "ca.pem"]


@pytest.mark.parametrize(
    ("backend", "expected"),
    [
        (backend_with(list[ssl.SSLContext] | None), "option x of 'mine', because of the type SSL"),
        (backend_with(Retry | attrs.make_class("Other", []), repr=False), "option x of 'mine'"),
        (backend_with(bytes), "because of the type bytes; declare it as str"),
        (Backend("mine", print, options=Pool), ""),
        (Backend("mine", print, options=make_dataclass("Keys", [("x", bytes)])), "the type bytes"),
        (backend_with(ssl.SSLContext, converter=ssl.create_default_context), ""),
        (backend_with(dict[str, timedelta | None]), ""),
        (backend_with(str | bytes), ""),
        (backend_with(Literal["a", "b"]), ""),
    ],
)
def test_check_names_an_option_that_nobody_can_set(backend, expected, caplog):
    warn_of_unreadable(backend.name, backend.options)

    assert expected in caplog.text
    assert bool(expected) == bool(caplog.text)


@pytest.mark.parametrize(
    ("backend", "expected"),
    [
        (
            Backend("mine", print, options=make_dataclass("Mixed", [], bases=(KeyValueOptions,))),
            "Mixed: a dataclass cannot extend an attrs class",
        ),
        (Backend("mine", print, options=range), "range: expected an attrs class"),
        (Backend("mine", print, options=Pool()), "expected a class, observed an object of Pool"),
        (backend_with("1 +"), "SyntaxError"),
    ],
)
def test_a_wrong_options_class_is_the_plugins_mistake(backend, expected):
    with pytest.raises(PluginError, match=expected):
        structure_options(backend, {"x": 1})


async def test_an_engines_options_need_not_derive_from_the_limits(tmp_path):
    options = backend_with(int, "cache_bytes").options
    backend = key_value_backend(
        "mine", lambda path, _: JournalEngine(path), survives=Survives.KILL, options=options
    )

    async with node_of(lambda path: backend.create(path, options(1024)), tmp_path) as node:
        await put(node, 0, 1)

        assert await node.read(b"0") is not None


@pytest.mark.parametrize(
    ("name", "written", "expected"),
    [
        ("dsn", "$STATE_URL", "mine://u:p$w@db"),
        ("url", "${STATE_URL}", "mine://u:p$w@db"),
        ("replica_dsn", "$STATE_URL", "mine://u:p$w@db"),
        ("cache_url", "$STATE_URL", "mine://u:p$w@db"),
        ("url", "$STATE_URL/shop", "$STATE_URL/shop"),
        ("curl", "$STATE_URL", "$STATE_URL"),
        ("password", "$STATE_URL", "$STATE_URL"),
    ],
)
def test_only_a_url_that_is_one_variable_is_expanded(name, written, expected, monkeypatch):
    monkeypatch.setenv("STATE_URL", "mine://u:p$w@db")

    options = structure_options(backend_with(str, name), {name: written})

    assert getattr(options, name) == expected


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        ("$NO_STATE_URL", "the variable NO_STATE_URL is not set"),
        ("${EMPTY}", "the variable EMPTY is not set, or is empty"),
        ("mine://u:hunter2@db/${STAGE}", "the URL has a .{STAGE} that is not expanded"),
        ("$TEMPLATE", "the URL has a .{STAGE} that is not expanded"),
        ("password=hunter2 dbname=${STAGE}", "has a .*build the value in one variable"),
    ],
)
def test_a_variable_that_stays_in_a_url_is_refused(written, cause, monkeypatch):
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.setenv("STAGE", "test")
    monkeypatch.setenv("TEMPLATE", "mine://db/${STAGE}")

    with pytest.raises(ConfigError, match=f"state_machine.options.dsn: {cause}") as raised:
        structure_options(backend_with(str, "dsn"), {"dsn": written})

    assert "hunter2" not in str(raised.value)


def test_a_dsn_in_a_variable_may_have_any_password(monkeypatch):
    monkeypatch.setenv("DSN", "password=a${b}")

    assert structure_options(backend_with(str, "dsn"), {"dsn": "$DSN"}).dsn == "password=a${b}"


@attrs.frozen
class Options(KeyValueOptions):
    dsn: str = ""
    hosts: list[str] = attrs.Factory(list)
    file: Path = attrs.field(default="rows", converter=Path)


@pytest.mark.parametrize(
    ("table", "changed"),
    [
        ({}, set()),
        ({"dsn": "db", "max_value_bytes": 9}, {"dsn"}),
        ({"dsn": "", "hosts": [], "file": "rows"}, set()),
        (Options(hosts=["a"]), {"hosts"}),
    ],
)
def test_an_option_counts_as_changed_if_it_differs_from_its_default(table, changed):
    backend = Backend("mine", print, options=Options)

    names = set_options(backend, table, structure_options(backend, table))

    assert names.changed == changed


def test_the_loader_runs_no_default_of_a_given_option(monkeypatch):
    @attrs.define
    class Wary(KeyValueOptions):
        token: str = attrs.field(factory=lambda: pytest.fail("the default was computed"))
        connection: object = attrs.field(init=False)

    backend = key_value_backend(
        "mine", lambda path, _: JournalEngine(path), survives=Survives.KILL, options=Wary
    )
    monkeypatch.setattr(load, "find", lambda *_: backend)

    assert load.backend_source("mine", {"token": "given"}).options.changed == {"token"}


def test_an_objects_option_is_noted_although_a_variable_gives_the_same(monkeypatch):
    monkeypatch.setenv("SHOP_DB", "shop")
    options = attrs.make_class("Options", {"db": attrs.field(factory=lambda: os.getenv("SHOP_DB"))})
    given = options("shop")

    assert set_options(Backend("mine", print, options=options), given, given).changed == {"db"}
