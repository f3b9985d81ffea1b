"""`connect` with the URL of a log: `create`, `host`, `readonly`, `max_staleness_s`, `[log] url`."""

import os
import time
from pathlib import Path

from scripts import raises
from shop import Shop
from urls import url_of

from dengine_sm import ClientError, DEngineError, connect

for log in ("postgres", "nats"):
    with url_of(log) as url:
        raises(DEngineError, (mistaken := connect(Shop, url, create=False)).open)
        mistaken.close()
        with connect(Shop, url, host=True, max_staleness_s=0.5) as shop:
            assert shop.query(Shop.items) == []
            assert shop.execute(Shop.place, "chair") == 1
            assert shop.query(Shop.items) == ["chair"]
            with connect(Shop, url, readonly=True) as report, connect(Shop, url, host=False) as fix:
                assert report.query(Shop.items) == ["chair"]
                assert fix.execute(Shop.place, "desk") == 2
                assert report.query(Shop.items) == ["chair", "desk"]
                raises(ClientError, report.execute, Shop.place, "lamp")
            time.sleep(0.6)  # longer than `max_staleness_s`
            assert shop.query(Shop.items) == ["chair", "desk"]

        os.environ["DENGINE_SM_CACHE_DIR"] += "2"  # another host
        url = url.replace("postgresql:", "postgresql+asyncpg:")
        Path("node.toml").write_text(f'log.url = "{url}"\nserver.enabled = false\n')
        with connect(Shop, "node.toml", create=False) as shop:
            assert shop.execute(Shop.place, "lamp") == 3
