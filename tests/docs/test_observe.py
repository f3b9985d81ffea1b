"""The Sentry example of the guide, with the real SDK and a transport that sends nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[2] / "docs/operate/production.md"
BEFORE = """
import functools, queue, sentry_sdk
from sentry_sdk.transport import Transport

events = queue.Queue()

class InMemory(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            events.put(event)

sentry_sdk.init = functools.partial(sentry_sdk.init, transport=InMemory())
"""
AFTER = """
import json
from dengine_sm import Machine, PermanentError, after_commit, command, connect, task

@task
def charge(card: str) -> None:
    raise PermanentError("declined")

class Shop(Machine):
    @command
    def sell(self, card: str) -> None:
        after_commit(charge, card)

with connect(Shop, "./data").serve() as shop:
    shop.execute(Shop.sell, "4242" + "-1881")
    print(json.dumps(events.get(timeout=60), default=str))
"""


@pytest.mark.slow
def test_sentry_starts_and_reports_a_crashed_task_without_its_arguments(tmp_path):
    example = (
        GUIDE.read_text().partition("## Sentry")[2].partition("```py\n")[2].partition("```")[0]
    )
    (tmp_path / "service.py").write_text(BEFORE + example + AFTER)
    environment = {name: value for name, value in os.environ.items() if "SENTRY" not in name}

    printed = subprocess.check_output(
        [sys.executable, "service.py"], cwd=tmp_path, env=environment, text=True
    )

    assert json.loads(printed)["exception"]["values"][0]["value"] == "declined"
    assert "4242-1881" not in printed
