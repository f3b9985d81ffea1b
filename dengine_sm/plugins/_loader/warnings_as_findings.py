"""Turns the loader's warnings into findings, for `dengine-sm check`.

A node only warns of a mistake that it can tolerate. The plugin's author has to hear of it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from dengine_sm.errors import PluginError


class _Collector(logging.Handler):
    """Keeps the text of each different warning."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.findings: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if (text := record.getMessage()) not in self.findings:
            self.findings.append(text)


@contextmanager
def warnings_as_findings(name: str) -> Iterator[None]:
    """Raise `PluginError` at the end of the block if the library has logged a warning in it.

    If the block raises a `PluginError` itself, the warnings are added to that error's findings.
    """
    logger = logging.getLogger("dengine_sm")
    collector = _Collector()
    level = logger.level

    logger.addHandler(collector)
    logger.setLevel(min(logger.getEffectiveLevel(), logging.WARNING))
    try:
        yield
    except PluginError as exc:
        if not collector.findings:
            raise
        exc.findings = (*(exc.findings or [str(exc)]), *collector.findings)
        exc.args = ("\n  - ".join([str(exc), *collector.findings]),)
        raise
    finally:
        logger.setLevel(level)
        logger.removeHandler(collector)

    if findings := collector.findings:
        problems = "1 problem" if len(findings) == 1 else f"{len(findings)} problems"
        text = "\n  - ".join([f"{name!r} has {problems}:", *findings])
        raise PluginError(text, name=name, findings=findings)
