"""The exit codes that scripts test."""

import socket
from pathlib import Path

from common import cli
from strict_shop import Shop

from dengine_sm import connect

Path("copy").mkdir()
with connect(Shop, "data/", backup="copy/") as shop:
    shop.execute(Shop.place, "chair")

cli("status", "--no-such-flag", code=2)
cli("verify", "--target", "./missing", code=3)
cli("status", "--target", "./missing", code=3)
cli("snapshot", "--target", "./copy", code=3)  # a backup is not written to
rejected = "call", "place", "", "--machine", "strict_shop:Shop"
cli(*rejected, "--target", "./data", code=5)
assert not Path("missing").exists()

Path("cut.tar").write_bytes(b"no archive" * 200)
cli("verify", "--target", "cut.tar", code=4)
with socket.socket() as closed:
    closed.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{closed.getsockname()[1]}"
    cli("status", "--target", address, "--timeout", "1", code=5)
