"""An operator's script that names each kind of location with `--target`."""

import json
import os
from pathlib import Path

from common import cli, served
from scripts import has, lines
from strict_shop import Shop

from dengine_sm import connect

MACHINE = "--machine", "strict_shop:Shop"
with connect(Shop, "data/") as shop:
    shop.execute(Shop.place, "chair")

has(*lines("status", "--target", "./data"), "last_applied machine", running=False)
assert cli("call", "place", "desk", "--target", "./data", *MACHINE).strip() == "2"
has(*lines("backup", "monday.tar", "--target", "./data"), file="monday.tar")
assert "desk" in cli("query", "items", "--target", "monday.tar", *MACHINE)
has(*lines("restore", "monday.tar", "--target", "./copy"), "data_dir last_applied")

Path("node.toml").write_text('node.data_dir = "copy"\n')
os.environ["PLACE"] = "node.toml"
_, *rows = map(json.loads, cli("dump", "--target", "$PLACE").splitlines())
assert [one["value"] for one in rows] == ["chair", "desk"]

with served("--target", "./copy", *MACHINE):  # the command finds its address
    has(*lines("status", "--target", "./copy"), running=True)
