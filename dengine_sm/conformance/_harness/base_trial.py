"""One run of a check, for any kind of plugin: its effort, its seed, its findings, its verdict."""

from __future__ import annotations

import os
import random
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import attrs
import pytest

from dengine_sm.conformance._harness.findings import Finding, failure_text


class BaseTrial:
    """One run of a check. `Trial` adds a state machine to it, and `StoreTrial` a log store.

    Args:
        profile: how hard to try: `quick`, `standard` or `deep`.
        root: a directory for the files of this run.
        seed: determines all random choices.
    """

    def __init__(self, profile: str, root: Path, seed: int | str = 0) -> None:
        self.profile, self.root, self.seed = profile, root, seed
        self.rng = random.Random(seed)  # noqa: S311 - no secret
        self.findings: dict[str, Finding] = {}
        """The first finding for each `Finding.what`."""
        self.properties: list[tuple[str, object]] = []
        """Pytest reports these with the test."""
        self._reproduce = ""

    def effort(self, quick: int, standard: int, deep: int) -> int:
        """Return the number for the profile."""
        return {"quick": quick, "standard": standard, "deep": deep}[self.profile]

    def keep(self, findings: Iterable[Finding]) -> None:
        """Add the findings of kinds that are new."""
        for finding in findings:
            self.findings.setdefault(finding.what, finding)

    def partly_tested(self, what: str, remedy: str) -> None:
        """Report a part that the check leaves out; the check goes on, and may pass.

        Args:
            what: the part that was not tested.
            remedy: what the author must do, in the imperative: "raise max_bytes".
        """
        part = ("not_tested", {"what": what, "remedy": remedy})
        if part not in self.properties:
            self.properties.append(part)

    def report_to(self, request: pytest.FixtureRequest, clause: str, plugin: Sequence[str]) -> None:
        """Attach the results to a test, with the command that runs this test again.

        Args:
            request: the request of the test.
            clause: the clause that it checks.
            plugin: the arguments of `dengine-sm conformance` that name an installed plugin; empty
                for the author's own test class.
        """
        if plugin:
            command = ["dengine-sm", "conformance", *plugin, f"--profile={self.profile}", "--"]
            command += ["-k", request.node.name]
        else:
            test = f"{os.path.relpath(request.path)}::{request.node.nodeid.partition('::')[2]}"
            command = ["pytest", test, f"--conformance-profile={self.profile}"]
        command += [f"--hypothesis-seed={self.seed}"] if self.seed else []
        self._reproduce = shlex.join(command)
        self.properties = request.node.user_properties
        self.properties += [("clause", clause), ("reproduce", self._reproduce)]

    @contextmanager
    def judging(self, clause: str) -> Iterator[None]:
        """Fail the test if the block has found anything, even if the block then skipped."""
        try:
            yield
        except pytest.skip.Exception:
            if not self.findings:
                raise
        if findings := [*self.findings.values()]:
            self.properties.append(("findings", [*map(attrs.asdict, findings)]))
            pytest.fail(failure_text(clause, findings, self._reproduce), pytrace=False)


def profile_and_seed(request: pytest.FixtureRequest) -> tuple[str, int | str]:
    """Return what pytest's options ask for; the seed is 0 unless one was given."""
    option = request.config.getoption
    seed = option("--hypothesis-seed", None) or option("--conformance-seed") or 0
    return option("--conformance-profile"), seed


def refuse_replacing(cls: type, checks: Iterable[str]) -> None:
    """Raise TypeError if a test class replaces a check of the kit, which would pass unseen."""
    if replaced := [name for name in checks if name in vars(cls)]:
        raise TypeError(
            f"{cls.__qualname__} replaces {', '.join(replaced)}; mark a known failure with "
            "pytest.mark.xfail in pytest_collection_modifyitems, or deselect it"
        )
