"""What `conformance` prints in place of pytest's progress, and its last line.

Only the command registers this pytest plugin, so an author's own test run keeps pytest's output.

A *search* is a step that the kit runs before its checks, in which it tries sequences of commands to
find a plugin's first mistake. A search runs within a test, but gets a line of progress of its own.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Generator
from contextlib import nullcontext
from typing import Any

import click
import pytest

from dengine_sm.cli._terminal import terminal_of
from dengine_sm.conformance._harness.base_trial import ACTIVITY
from dengine_sm.conformance._harness.findings import MACHINE_PROMISES
from dengine_sm.conformance._harness.skips import IS_BROKEN, NOT_BOUND, TO_TEST
from dengine_sm.conformance._report import OUTCOMES, Reporter

_WIDTH = 10
"""The width of the column with the names of the clauses."""


class Output:
    """A pytest plugin that prints the progress of the kit, and the verdict at the end.

    Each check and each search gets a line when it begins. Its outcome is added when it ends.
    A clause that does not apply keeps no line. Only a terminal can erase one, so a file or a pipe
    gets the line of a state machine's check when that check ends.

    With `-q` there is no progress, and with `-v` pytest lists the names of its tests instead.
    """

    def __init__(self) -> None:
        self._open = ""
        """The line of progress that still lacks its outcome."""
        self._is_held = False
        """Whether that line is yet to be printed."""
        self._screen = terminal_of(sys.stdout)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self, session: pytest.Session) -> None:
        """Name the plugin under test, and silence pytest until its summary."""
        self._config = config = session.config
        plugins = config.pluginmanager
        option = config.option
        self._terminal: Any = plugins.getplugin("terminalreporter")
        self._reporter = next(
            plugin for plugin in plugins.get_plugins() if isinstance(plugin, Reporter)
        )
        self._verbosity: int = option.verbose
        self._terminal.write_line(self._reporter.pytest_report_header())
        if self._verbosity <= 0 and not option.collectonly:
            option.verbose = -1
        if self._verbosity == 0 and plugins.has_plugin("dsession"):  # pytest-xdist
            self._terminal.write_line("testing in several processes; each check shows when it ends")
        self._terminal.flush()

    def pytest_runtest_call(self, item: pytest.Function) -> None:
        """Arrange that a test's line of progress is printed when its check begins.

        A test may run the kit's searches before its own check, and their lines have to come first.
        So if the test has a `trial`, the line is printed only when the trial calls the check.
        """

        def announce(name: str, text: str, *, holds: bool = False) -> None:
            item.stash[ACTIVITY] = name
            self._begin(name, text, holds=holds)

        def run_announced(trial: object, clause: str, check: Callable[[], None]) -> None:
            def announced() -> None:
                announce(*title, holds=self._screen is None)
                check()

            run_check(trial, clause, announced)

        title = self._title(item.nodeid, item.user_properties)
        trial: Any = item.funcargs.get("trial")
        if trial is None:  # a log store or a backup target
            announce(*title)
        else:
            run_check = trial.run_check
            trial.run_check = run_announced
            trial.announce = announce

    def _title(self, nodeid: str, properties: list[tuple[str, object]]) -> tuple[str, str]:
        """Return the clause of a test, and a few words for what the test tries."""
        name = nodeid.rpartition("::")[2]
        if match := re.fullmatch(r"test_clause\[(\w+)]", name):
            clause = match[1].upper().replace("_", "-")
            return clause, re.split(r"[.;:]|, (?=[a-z])", self._reporter.promises[clause])[0]
        clause = str(dict(properties).get("clause", ""))
        clause = next((key for key, text in MACHINE_PROMISES.items() if text == clause), clause)
        return clause, re.sub(r"^test_([a-z]+_\d+_)?", "", name).replace("_", " ")

    def _begin(
        self, name: str, text: str, search_outcome: str = "done", *, holds: bool = False
    ) -> None:
        """Print the start of a line of progress, unless that line already waits for its outcome.

        If another line still waits for its outcome, that line belongs to a search, because a
        check's line is ended when its test reports. It is first ended with `search_outcome`.
        With `holds`, the new line is printed only together with its outcome.
        """
        if (line := f"{name:<{_WIDTH}}  {text} ... ") != self._open:
            self._end(search_outcome)
            self._open = line
            self._is_held = holds
            self._write("" if holds else line)

    def _end(self, outcome: str) -> None:
        if line := self._open:
            self._open = ""
            self._write(f"{line if self._is_held else ''}{outcome}\n")

    def _erase(self, name: str) -> None:
        """Take back the open line of progress, if it belongs to the clause `name`."""
        if self._open.startswith(f"{name} "):
            if self._screen is not None and self._verbosity == 0:
                print("\r" + " " * len(self._open), end="\r", file=self._screen, flush=True)
            self._open = ""

    def _write(self, text: str) -> None:
        if self._verbosity == 0:
            capture = self._config.pluginmanager.getplugin("capturemanager")
            with capture.global_and_fixture_disabled() if capture else nullcontext():
                self._terminal.write(text, flush=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """End the line of a check with its outcome."""
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else ""
        # Print no line for a setup or teardown that has passed. Nor print one for a check that was
        # skipped because of an earlier failure: the summary has one line for all such checks.
        if (report.passed and report.when != "call") or IS_BROKEN + TO_TEST in reason:
            return

        clause, text = self._title(report.nodeid, report.user_properties)
        if NOT_BOUND in reason:
            self._erase(clause)
            return

        outcome = OUTCOMES.get(report.outcome, "")
        broken_clause = str(dict(report.user_properties).get("broken"))
        broken_clause = broken_clause if broken_clause in self._reporter.promises else clause
        if broken_clause != clause:
            outcome = f"found that {broken_clause} is broken"
        if self._verbosity <= 0:  # pytest takes the heading of a failure from here
            report.location = (*report.location[:2], broken_clause or text)

        self._begin(clause, text, "found a mistake" if report.failed else "done")
        self._end(outcome)

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self) -> Generator[None, Any, Any]:
        """Leave out the letter that pytest prints for each test."""
        category, _, word = yield
        return category, "", word

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        """Say that Ctrl-C has ended the run, and omit pytest's note of where it was interrupted."""
        if excinfo.type is KeyboardInterrupt and not self._config.option.fulltrace:
            self._end("stopped")
            click.echo("interrupted", err=True)
            self._terminal._report_keyboardinterrupt = lambda: None  # pytest has no option for it

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, exitstatus: int) -> Generator[None]:
        """Print the verdict after pytest's line of counts, also if a call hangs."""
        # Raise the verbosity again, or pytest would print its line of counts without the `===`.
        self._config.option.verbose = self._verbosity + 1
        yield
        if exitstatus != pytest.ExitCode.USAGE_ERROR:
            self._terminal.write_line(self._verdict())

    def _verdict(self) -> str:
        result = self._reporter.result()
        count = len(self._reporter.promises)
        outcomes = {row["clause"]: row["outcome"] for row in result["clauses"]}
        if result["verdict"] == "passed":
            names = ", ".join(result["not_tested"])
            return f"verdict: passed (not tested: {names})" if names else "verdict: passed"
        if failed := [clause for clause in outcomes if outcomes[clause] == "failed"]:
            return f"verdict: failed ({', '.join(failed)})"
        if (result["exercised"] or {}).get("accepted") == 0:
            return "verdict: incomplete (no command was accepted)"
        untested = count - sum(outcome != "skipped" for outcome in outcomes.values())
        return f"verdict: incomplete ({untested} of {count} clauses not tested)"
