"""One run of a check, for any kind of plugin: its effort, its seed, its findings, its verdict.

A *finding* is one way in which the plugin breaks a clause. A check fails if it has a finding. The
*history* of a finding lists the calls that led to it. The *`reproduce` command* is the shell
command that a failure prints, with which the author can run the failed check again.
"""

from __future__ import annotations

import faulthandler
import os
import random
import shlex
import shutil
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from dengine_sm.conformance._harness.findings import MOST_LINES, Finding, failure_text
from dengine_sm.conformance._harness.watchdog import SAMPLES, TERMINAL, Watchdog

ACTIVITY = pytest.StashKey[str]()
"""The stash key for the name under which `dengine-sm conformance` shows a test's current work."""


class BaseTrial:
    """One run of a check. `Trial` adds a state machine to it, and `StoreTrial` a log store.

    Args:
        profile: how hard to try: `quick`, `standard` or `deep`.
        root: a directory for the files of this run.
        seed: determines all random choices.
    """

    def __init__(self, profile: str, root: Path, seed: int | str = 0) -> None:
        self.profile = profile
        self.root = root
        self.seed = seed
        self.rng = random.Random(seed)  # noqa: S311 - no secret

        self.findings: dict[str, Finding] = {}
        """The first finding for each `Finding.what`."""
        self.properties: list[tuple[str, object]] = []
        """The (name, value) pairs that pytest adds to the test's report, as `user_properties`."""
        self.reach: Counter[str] = Counter()
        """The largest sizes and counts that this run has tested, such as the longest log. The
        summary of a passing plugin shows them; `_search/reach.py` lists their names.
        """
        self.clause = ""
        """The clause under which a failure is reported; empty for the check's own clause."""
        self.announce: Callable[[str, str], None] = lambda name, text: None
        """A function that prints a name and a description in the output of `dengine-sm
        conformance`, when the kit begins a search for failing histories, such as its first pass.
        """

        self._plugin: Sequence[str] = ()
        self._tests: list[pytest.Item] = []
        """The pytest tests that the `reproduce` command selects to repeat this run."""

    def effort(self, quick: int, standard: int, deep: int) -> int:
        """Return one of three amounts of work, according to this run's profile."""
        return {"quick": quick, "standard": standard, "deep": deep}[self.profile]

    def keep(self, findings: Iterable[Finding]) -> None:
        """Add each finding to `self.findings`, unless an earlier one has the same `what`."""
        for finding in findings:
            self.findings.setdefault(finding.what, finding)

    def note_reach(self, name: str, count: int) -> None:
        """Store `count` under `name` in `self.reach`, unless a larger count is there already."""
        self.reach[name] = max(self.reach[name], count)

    def partly_tested(self, what: str, remedy: str) -> None:
        """Report a part that the check leaves out; the check goes on, and may pass.

        Args:
            what: the part that was not tested.
            remedy: what the author must do, in the imperative: "raise max_bytes".
        """
        if (part := ("not_tested", {"what": what, "remedy": remedy})) not in self.properties:
            self.properties.append(part)

    def warn(self, what: str, remedy: str) -> None:
        """Report a warning: `what` is safe only if the plugin's author follows `remedy`.

        A warning does not fail the check.
        """
        if (warning := ("warning", {"what": what, "remedy": remedy})) not in self.properties:
            self.properties.append(warning)

    def report_to(self, request: pytest.FixtureRequest, clause: str, plugin: Sequence[str]) -> None:
        """Connect this trial to its pytest test, whose report then gets the trial's results.

        If the option `--dengine-sm-timeout` is set, also start a thread that watches for a hang.

        Args:
            request: the request of the test.
            clause: the clause that the test checks.
            plugin: the arguments of `dengine-sm conformance` that name an installed plugin; empty
                for the author's own test class.
        """
        self._plugin = plugin
        self._tests = [request.node]
        self.properties = request.node.user_properties
        self.properties += [("clause", clause), ("reproduce", self._reproduce())]
        if limit_s := request.config.getoption("--dengine-sm-timeout", None):
            ended = threading.Event()
            watch = threading.Thread(target=self._watch, args=(request, clause, limit_s, ended))
            watch.start()
            request.addfinalizer(watch.join)
            # Finalizers run in reverse order, so the thread is told to end before the join.
            request.addfinalizer(ended.set)

    def blame(self, clause: str, test: pytest.Item) -> None:
        """Report this trial's findings as violations of `clause`.

        That clause may differ from the one that the running test checks. So `test`, which checks
        `clause`, is added to the `reproduce` command.
        """
        self.clause = clause
        if test not in self._tests:
            self._tests.append(test)
            self.properties.append(("reproduce", self._reproduce()))

    def _reproduce(self) -> str:
        if not self._tests:
            return ""

        if self._plugin:
            command = ["dengine-sm", "conformance", *self._plugin, f"--profile={self.profile}"]
            command += ["--", "-k", " or ".join(test.name for test in self._tests)]
        else:
            tests = (
                f"{os.path.relpath(test.path)}::{test.nodeid.partition('::')[2]}"
                for test in self._tests
            )
            command = ["pytest", *tests, f"--dengine-sm-profile={self.profile}"]

        if self.seed:
            command.append(f"--hypothesis-seed={self.seed}")
        return shlex.join(command)

    def _watch(self, request: Any, clause: str, limit_s: float, ended: threading.Event) -> None:
        """Print that a long check is still running, and end the process if a call hangs.

        This runs in a thread of its own. Before it exits, it reports the check as failed.
        """
        watchdog = Watchdog()
        config = request.config
        item = request.node
        terminal = config.stash[TERMINAL]
        plugins = config.pluginmanager
        while not (call := watchdog.sample()):
            # faulthandler has only one timer, so it is left to pytest if pytest uses it.
            if not float(config.getini("faulthandler_timeout")):
                # This thread cannot run while native code holds the GIL, but faulthandler's timer
                # can still end the process.
                faulthandler.dump_traceback_later(2 * limit_s, exit=True, file=terminal)
            if ended.wait(limit_s / SAMPLES):
                return faulthandler.cancel_dump_traceback_later()
            name = item.stash.get(ACTIVITY, item.name)
            os.write(terminal, f"\n  {name} is still running ... ".encode())

        call, _, frames = call.partition("\n")
        hang = Finding(call, f"that it returns within {limit_s:g} s", f"it hangs\n{frames}".strip())
        finding = self._with_history(hang)
        self.keep([finding])
        tests = {clause_of(test): test for test in item.session.items if test.parent is item.parent}
        broken_clause = finding.clause if finding.clause in tests.keys() - {""} else clause
        self.blame(broken_clause, item if broken_clause == clause else tests[broken_clause])

        # The hanging thread cannot be stopped, so this thread reports the failure in its place.
        failure = pytest.CallInfo.from_call(lambda: self._judge(clause), "call")
        if capture := plugins.getplugin("capturemanager"):
            capture.suspend_global_capture()

        report = pytest.TestReport.from_item_and_call(item, failure)
        config.hook.pytest_runtest_logreport(report=report)
        if not hasattr(config, "workerinput"):  # pytest-xdist replaces a worker that ends
            # Leave out pytest's runner, which would tear down the fixtures. They may wait for the
            # call that hangs.
            runner = plugins.getplugin("runner")
            finish = plugins.subset_hook_caller("pytest_sessionfinish", [runner])
            finish(session=item.session, exitstatus=1)

        shutil.rmtree(self.root, ignore_errors=True)
        sys.stdout.flush()
        os._exit(1)

    @contextmanager
    def judging(self, clause: str) -> Iterator[None]:
        """Fail the test if there are findings after the `with` block, even if the block skips."""
        try:
            yield
        except pytest.skip.Exception:
            if not self.findings:
                raise
        finally:
            if self.reach:
                self.properties.append(("reach", {**self.reach}))
        self._judge(clause)

    def _judge(self, clause: str) -> None:
        if not self.findings:
            return

        clause = self.clause or clause
        findings = [self._located(finding, clause) for finding in self.findings.values()]
        self.properties += [
            ("broken", clause),
            ("findings", [finding.as_json() for finding in findings]),
        ]

        warnings = [value for name, value in self.properties if name == "warning"]
        text = failure_text(clause, findings, self._reproduce(), *warnings)

        long_findings = [finding for finding in findings if len(finding.history) > MOST_LINES]
        if self._tests and long_findings:
            descriptor, path = tempfile.mkstemp(".txt", "dengine-sm-history-")
            with open(descriptor, "w", encoding="utf-8", errors="backslashreplace") as file:
                print(
                    *("\n".join(finding.history) for finding in long_findings),
                    sep="\n\n",
                    file=file,
                )
            text = text.replace("\nreproduce: ", f"\nthe whole history: {path}\nreproduce: ")

        pytest.fail(text, pytrace=False)

    def _with_history(self, hang: Finding) -> Finding:
        """Return the finding of a hang, with the calls that led to it and the clause it breaks.

        By default, nothing is added. An override must not call the plugin, which is hanging.
        """
        return hang

    def _located(self, finding: Finding, clause: str) -> Finding:
        """Add the source lines of the plugin to a finding; by default, return it unchanged."""
        return finding


def clause_of(test: pytest.Item) -> str:
    """Return the clause that a test checks; empty if the test is not the kit's."""
    return getattr(getattr(test, "function", None), "clause", "")


def profile_and_seed(request: pytest.FixtureRequest) -> tuple[str, int | str]:
    """Return the profile and the seed from pytest's options; the seed is 0 by default."""
    option = request.config.getoption
    seed = option("--hypothesis-seed", None) or option("--dengine-sm-seed", None) or 0
    return option("--dengine-sm-profile", "quick"), seed


def refuse_replacing(cls: type, checks: Iterable[str]) -> None:
    """Raise TypeError if a test class overrides one of the kit's checks.

    The overriding method would be reported as passed, although the check never ran.
    """
    if replaced := [name for name in checks if name in vars(cls)]:
        raise TypeError(
            f"{cls.__qualname__} replaces {', '.join(replaced)}; mark a known failure with "
            "pytest.mark.xfail in pytest_collection_modifyitems, or deselect it"
        )
