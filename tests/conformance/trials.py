"""Lets the tests run the kit on many subjects at a low cost."""

from __future__ import annotations

import re
from functools import partial
from types import SimpleNamespace

import pytest
from support.effort import EFFORT

from dengine_sm.conformance._harness.findings import failure_text
from dengine_sm.conformance._harness.fork_server import ForkServer
from dengine_sm.conformance._subject.trial import Trial


class SharedForkServer(ForkServer):
    """Serves all subjects. The kit starts a server for each, which takes a second."""

    def __init__(self):
        subjects = (
            f"conformance.plugins.{name}"
            for name in ("broken", "broken_engines", "lives", "ordinary")
        )
        super().__init__(dict, "dengine_sm.conformance._suite", __name__, *subjects)

    def of(self, load):
        """Return what stands for the server of one subject."""
        start = partial(self.start, _with_subject, load)
        return SimpleNamespace(start=start, timeout_s=self.timeout_s)


def _with_subject(_, load, function, *args):
    return function(load(), *args)


class ShortTrial(Trial):
    """Ends a check once its message matches `expected`; a longer run lets every check finish."""

    def __init__(self, subject, root, server, expected=""):
        super().__init__(subject, "quick", root, server=server)
        self.shrinking_steps, self._expected = 0, expected

    def keep(self, findings):
        super().keep(findings)
        self._end_if_found()

    def _search(self, run, commands):
        self._end_if_found()
        return super()._search(run, commands)

    def _end_if_found(self):
        text = failure_text("", [*self.findings.values()], "")
        if EFFORT == 1 and self.findings and re.search(self._expected, text):
            pytest.skip("found")  # a check that has findings fails even if it is skipped


def with_few_histories(part):
    """Return a part of a check that usually runs only a fifth of its random histories."""

    def run(trial):
        trial._is_slow = EFFORT == 1
        part(trial)

    return run


def after(part, subject, root, **arguments):
    """Run one part of a check; return its findings, and what it has left out."""
    root.mkdir(exist_ok=True)
    trial = Trial(subject, "quick", root, **arguments)
    trial._is_slow = False  # a busy host must not shorten the histories
    try:
        part(trial)
    finally:
        trial.close()
    return [*trial.findings.values()], [one["what"] for _, one in trial.properties if "what" in one]
