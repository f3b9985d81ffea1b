"""Keeps the names that the kit's options had in `config.option`, before they got a prefix."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from typing import Any

import pytest

SET_BY_ALIAS = pytest.StashKey[set[str]]()
"""The stash key for the names of the kit's options that the tested project has set through their
earlier, unprefixed names.
"""


def add_aliases(config: Any, aliases: Mapping[str, str]) -> None:
    """Let some attributes of pytest's `config.option` stand for others.

    An alias ends when the tested project adds an option of that name, which it may do during
    collection. Copying the value to the alias would not do, because pytest would then keep the copy
    in place of the new option's default.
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
