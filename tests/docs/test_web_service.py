"""The guide's service, and the ticket example on real web servers.

support/ticket_sale.py also runs at full size.
"""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

import pytest
from support import ticket_sale
from support.effort import EFFORT
from support.shell import Shell

PAGE = (Path(__file__).parents[2] / "docs/applications/web-service.md").read_text()
BOOK = """
import asyncio, sys, httpx, main

async def book(seat):
    booking = {"show": "2030-01-01", "seat": seat, "email": "buyer@example.org"}
    client = httpx.AsyncClient(transport=httpx.ASGITransport(main.app), base_url="http://shop")
    async with main.lifespan(main.app), client:
        response = await client.post("/tickets", json=booking, headers={"Idempotency-Key": seat})
    print("response:", response.json())

asyncio.run(book(sys.argv[1]))
"""


@pytest.mark.slow
def test_the_guides_service_survives_its_first_start_and_a_dead_disk(tmp_path: Path) -> None:
    data, backup = tmp_path / "srv/shop/data", tmp_path / "other-disk"
    backup.mkdir()
    (tmp_path / "main.py").write_text(
        "".join(re.findall(r"^```python\n(.*?)^```", PAGE, re.S | re.M))
    )
    (tmp_path / "book.py").write_text(BOOK)
    shell = Shell(
        tmp_path, Path(sys.executable).parent, SHOP_DATA=str(data), SHOP_BACKUP=str(backup)
    )
    restore, verify, plan = (
        re.search(rf"dengine-sm {name} [^`\n]*", PAGE)[0] for name in ("restore", "verify", "plan")
    )

    assert "{'number': 1}" in shell.run("python book.py 7")
    shutil.rmtree(data)
    assert "dengine-sm restore" in shell.run("python book.py 8", code=1)
    shell.run(restore)

    assert "{'number': 2}" in shell.run("python book.py 8")
    shell.run(verify)
    shell.run(plan)


@pytest.mark.slow
@pytest.mark.parametrize(("server", "kills"), [("uvicorn", 1), ("reload", 1), ("gunicorn", 2)])
def test_each_seat_is_sold_once_while_workers_are_killed(
    server: str, kills: int, tmp_path: Path
) -> None:
    ticket_sale.run(server, tmp_path, seats=40, kills=min(kills * EFFORT, 30))
