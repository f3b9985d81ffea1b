"""`conformance MODULE:CLASS` takes example commands, and reports what they have exercised."""

import json
from pathlib import Path

from common import cli
from scripts import has

examples = "--command", "12", "--command", "twelve", "--query", "all"
options = "--profile", "quick", "--json", "report.json", "--", "--assert=plain", "-k", "snap_2"
cli("conformance", "meter:Meter", *examples, *options)

report = json.loads(Path("report.json").read_text())
has(next(one for one in report["clauses"] if one["clause"] == "SNAP-2"), outcome="passed")
exercised = has(report["exercised"], "accepted rejected states snapshots", never_answered=[])
has(*exercised["never_accepted"], "example reason")
