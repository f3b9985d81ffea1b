"""The field `never_ran` of the kit's result."""

import json
import shutil
from pathlib import Path

from common import cli
from plain_sum import Sum
from scripts import has


class Partly(Sum):
    def apply(self, command):
        if self.total < 0:
            return b"in debt"
        return super().apply(command)


if __name__ == "__main__":
    shutil.copy(__file__, ".")
    options = "--command", "5", "--query", "total", "--profile", "quick", "--json", "result.json"
    cli("conformance", "kit_lines:Partly", *options, "--", "--assert=plain", "-k", "det_2")
    blocks = json.loads(Path("result.json").read_text())["never_ran"]
    (block,) = (one for one in blocks if one["file"].endswith("kit_lines.py"))
    has(block, line=15, last_line=15, source='return b"in debt"')
