"""The last line of `conformance` names the broken clause, and `-v` lists pytest's tests."""

import json
from pathlib import Path

from common import cli
from scripts import has

options = "--command", "5", "--query", "total", "--profile", "quick", "--json", "result.json"
chosen = "--assert=plain", "-v", "-k", "snap_2"
output = cli("conformance", "plain_sum:Forgetful", *options, "--", *chosen, code=1)
assert output.splitlines()[-1] == "verdict: failed (SNAP-2)" and "::test_" in output, output
has(json.loads(Path("result.json").read_text()), verdict="failed")
