"""Keeps the names that the kit's options had in `config.option`, before they got a prefix."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from typing import Any

import pytest

SET_BY_ALIAS = pytest.StashKey[set[str]]()
"""The key in pytest's `config.stash` of a set of the kit's options. An option is in the set if the
tested project has assigned it under its old name, such as `config.option.state_machine` for
`dengine_sm_state_machine`.
"""


def add_aliases(config: Any, aliases: Mapping[str, str]) -> None:
    """Make old attribute names on pytest's `config.option` forward to the new names in `aliases`.

    An old name stops forwarding if the tested project adds its own option of that name, which may
    happen as late as during collection. The values are not simply copied to the old names, because
    pytest would then keep such a copy instead of the default of the project's option.
    """

    def meant(name: str) -> str:
        if name not in aliases or name in vars(config.option):
            return name
        # pytest has no public list of its options, and newer versions keep the private `_opt2dest`
        # on the parser.
        known = getattr(config, "_opt2dest", None) or getattr(config._parser, "_opt2dest", {})
        return name if name in known.values() else aliases[name]

    class Options(Namespace):
        def __getattr__(self, name: str) -> Any:
            return super().__getattribute__(meant(name))

        def __setattr__(self, name: str, value: Any) -> None:
            if meant(name) != name:
                config.stash[SET_BY_ALIAS].add(meant(name))
            super().__setattr__(meant(name), value)

        def __delattr__(self, name: str) -> None:
            super().__delattr__(meant(name))

        def __reduce__(self) -> tuple[Any, ...]:
            return Namespace, (), vars(self)

    config.stash[SET_BY_ALIAS] = set()
    config.option.__class__ = Options
