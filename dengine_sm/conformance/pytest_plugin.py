"""The pytest plugin of the conformance kit. Every pytest run imports it: it loads the kit late."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from dengine_sm.conformance._harness.fork_server import ForkServer


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the kit's options."""
    group = parser.getgroup("dengine_sm", "dengine_sm conformance kit")

    def repeatable(flag: str, metavar: str, text: str) -> None:
        group.addoption(flag, metavar=metavar, action="append", default=[], help=text)

    group.addoption(
        "--state-machine",
        metavar="NAME",
        help="backend or MODULE:CLASS that `pytest --pyargs dengine_sm.conformance` checks",
    )
    repeatable("--state-machine-option", "K=V", "an option of that backend; repeatable")
    group.addoption("--commit-log", metavar="NAME", help="set by `dengine-sm conformance --log`")
    repeatable("--commit-log-option", "K=V", "an option of that log; repeatable")
    group.addoption("--backup-target", metavar="URL", help="set by `dengine-sm conformance`")
    made = "a scratch log or backup that was made before the run, for the report"
    repeatable("--commit-log-made", "NAME", made)
    group.addoption(
        "--conformance-profile",
        choices=["quick", "standard", "deep"],
        default="quick",
        help="how hard to try (default: quick)",
    )
    group.addoption(
        "--conformance-seed",
        metavar="N",
        type=lambda text: str(secrets.randbits(32)) if text == "random" else text,
        help="like --hypothesis-seed, for the kit alone; a number, or 'random'",
    )
    limit = "end the run with a finding if one call of the plugin takes this long"
    group.addoption("--conformance-timeout", metavar="SECONDS", type=_seconds, help=limit)
    group.addoption("--conformance-json", metavar="FILE", help="write the result for NAME as JSON")
    group.addoption("--conformance-report", metavar="FILE", help="write it as an HTML page")


def _seconds(text: str) -> float:
    if not 0 < float(text) < 10**6:
        raise pytest.UsageError(f"--conformance-timeout: expected 0 < SECONDS < 1e6, not {text}")
    return float(text)


def pytest_configure(config: pytest.Config) -> None:
    """Report on the plugin that is named."""
    if config.getoption("--conformance-timeout"):
        from dengine_sm.conformance._harness.watchdog import TERMINAL

        config.stash[TERMINAL] = os.dup(2)
        config.add_cleanup(lambda: os.close(config.stash[TERMINAL]))
    is_named = any(map(config.getoption, ["--state-machine", "--commit-log", "--backup-target"]))
    if is_named and not hasattr(config, "workerinput"):
        from dengine_sm.conformance._report import Reporter
        from dengine_sm.errors import DEngineError

        try:
            config.pluginmanager.register(Reporter(config))
        except DEngineError as exc:
            raise pytest.UsageError(str(exc)) from exc


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
    """Give each failed check of `--backup-target` a finding, without the secrets of the URL."""
    report = yield
    if report.failed and call.excinfo and (url := item.config.getoption("--backup-target")):
        from dengine_sm.conformance._report import add_finding

        add_finding(report, call.excinfo.value, url)
    return report


def pytest_pycollect_makeitem(collector: pytest.Collector, name: str, obj: Any) -> Any:
    """Collect the checks of the application that `--state-machine` names."""
    if name != "TestApplication" or getattr(obj, "__module__", "") != f"{__package__}.test_backend":
        return None
    backend = collector.config.getoption("--state-machine")
    tests = obj.with_checks_for(backend) if backend else None
    if tests is None:
        return []
    collected = pytest.Class.from_parent(collector, name=name)
    collected.obj = tests
    return collected


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say what the checks left out or measured; a warning would fail a run with `-W error`."""

    def reported(name: str) -> Iterator[tuple[str, Any, Any]]:
        stats = terminalreporter.stats
        for report in (*stats.get("passed", ()), *stats.get("failed", ())):
            properties = getattr(report, "user_properties", ())
            for value in (value for key, value in properties if key == name):
                yield report.nodeid.split("::")[-2], dict(properties).get("clause"), value

    def section(title: str, lines: list[str], *advice: str, yellow: bool = True) -> None:
        if lines:
            terminalreporter.section(title, yellow=yellow)
            for line in (*lines, *advice):
                terminalreporter.write_line(line)

    section(
        "commands and queries that never succeeded",
        [
            f"{tests}: {one['name']}() in {one['calls']} calls: {one['error']}"
            for tests, _, methods in reported("never_succeeded")
            for one in methods
        ],
        "To test them, give valid arguments in MachineTests.strategies.",
    )
    section(
        "parts of checks that were not tested",
        [
            f"{tests}: {clause}: {part['what']}; to test it, {part['remedy']}"
            for tests, clause, part in reported("not_tested")
        ],
    )
    rate = "{entries_per_s:,} entries/s at {items:,} items"
    section(
        "apply rate in chunks of 100, for information",
        [
            f"{tests}: {', '.join(map(rate.format_map, rates))}"
            for tests, _, rates in reported("apply_rates")
        ],
        yellow=False,
    )


@pytest.fixture(scope="session")
def conformance_server(pytestconfig: pytest.Config) -> Iterator[Callable[..., ForkServer]]:
    """Return a function that gives the fork server for a subject, and starts it if need be."""
    from dengine_sm.conformance._harness.fork_server import ForkServer

    with ExitStack() as stack:
        servers: dict[str, ForkServer] = {}

        def server(load: Any) -> ForkServer:
            if str(load) not in servers:
                stack.close()  # one at a time: the tests of a class come together
                servers.clear()
                started = ForkServer(load, f"{__package__}._suite")  # it imports every check
                started.timeout_s = pytestconfig.option.conformance_timeout or started.timeout_s
                servers[str(load)] = stack.enter_context(closing(started))
            return servers[str(load)]

        yield server
