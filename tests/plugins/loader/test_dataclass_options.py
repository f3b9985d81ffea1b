"""A plugin's options may be a dataclass, which is read as an attrs class is."""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field
from pathlib import Path

import pytest

from dengine_sm.errors import ConfigError, PluginError
from dengine_sm.plugins import Backend, LogBackend
from dengine_sm.plugins._loader.options import set_options, structure_options


@dataclass(frozen=True)
class Pool:
    timeout_s: float = 1.0
    login: int = field(default=0, repr=False)


@dataclass
class Options:
    cache_bytes: int = 1000
    file: Path | None = None
    tags: list[str] = field(default_factory=list)
    pool: Pool = field(default_factory=Pool)
    pages: int = field(init=False)

    def __post_init__(self):
        if self.cache_bytes < 100:
            raise ValueError("cache_bytes: expected at least 100")
        self.pages = self.cache_bytes // 100


@dataclass
class Unresolved:
    file: NotImported | None = None  # noqa: F821 - the mistake under test


BACKEND = Backend("mine", print, options=Options)


@pytest.mark.parametrize("plug", [BACKEND, LogBackend("mine", print, options=Options)])
def test_values_are_read_with_units_and_nested_tables(plug):
    table = {"cache_bytes": "2kB", "file": "rows", "tags": ["a"], "pool": {"timeout_s": "1m"}}

    options = structure_options(plug, table)

    assert options == Options(2000, Path("rows"), ["a"], Pool(timeout_s=60))
    assert options.pages == 20
    assert structure_options(plug, {}) == Options()


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({"cache_byte": 5}, "did you mean 'cache_bytes'"),
        ({"cache_bytes": 5}, "expected at least 100"),
        ({"tags": "abc"}, "options.tags: expected list"),
        ({"pages": 5}, "unknown name 'pages'.*; accepted: cache_bytes, file, tags, pool$"),
        ({"pool": {"login": "hunter22"}}, "options.pool.login: expected int, observed <hidden>"),
    ],
)
def test_a_wrong_value_is_named(table, expected):
    with pytest.raises(ConfigError, match=expected):
        structure_options(BACKEND, table)


def test_a_type_that_is_not_imported_is_the_plugins_mistake():
    with pytest.raises(PluginError, match="import the types of options at run time"):
        structure_options(Backend("mine", print, options=Unresolved), {})


def test_an_init_var_is_named():
    @dataclass
    class Seeded:
        seed: InitVar[int] = 1

    backend = Backend("mine", print, options=Seeded)

    assert structure_options(backend, {}) == Seeded()
    with pytest.raises(PluginError, match="seed: no configuration can set an InitVar"):
        structure_options(backend, {"seed": 2})


def test_only_options_with_other_values_count_as_changed():
    table = {"cache_bytes": 1000, "tags": [], "file": "rows"}

    assert set_options(BACKEND, table, structure_options(BACKEND, table)).changed == {"file"}
