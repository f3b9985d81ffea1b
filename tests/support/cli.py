"""Runs `dengine-sm` in the test's process, which is far faster than starting one."""

import asyncio
import json

from click.testing import CliRunner

from dengine_sm.cli import main


def cli(*words, code=0, input=None, env=None):
    """Run a command, check its exit code unless `code` is None, and return click's `Result`.

    Words may be paths or numbers. An exception that the command does not handle fails the test.
    """
    result = CliRunner(env=env).invoke(main, [*map(str, words)], input, catch_exceptions=False)
    assert code in (None, result.exit_code), f"exit code {result.exit_code}: {result.output}"
    return result


async def cli_async(*words, **options):
    """Like `cli`, but in a thread, so that a node on the test's event loop can answer."""
    return await asyncio.to_thread(cli, *words, **options)


def cli_json(*words, **options):
    """Run a command with `--json`, and return the list of the objects that it prints."""
    return [*map(json.loads, cli(*words, "--json", **options).stdout.splitlines())]
