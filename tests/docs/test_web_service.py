"""The ticket example on real web servers.

support/ticket_sale.py also runs at full size.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from support import ticket_sale
from support.effort import EFFORT


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "kills"),
    [pytest.param("uvicorn", 1, marks=pytest.mark.exhaustive), ("reload", 1), ("gunicorn", 2)],
)
def test_each_seat_is_sold_once_while_workers_are_killed(
    server: str, kills: int, tmp_path: Path
) -> None:
    ticket_sale.run(server, tmp_path, seats=40, kills=min(kills * EFFORT, 30))
