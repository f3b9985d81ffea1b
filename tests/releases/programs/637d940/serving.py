"""`serve()` and `needs_serve`: as a block and as a call, blocking and awaited, with clients."""

import asyncio
from contextlib import closing

from scripts import raises
from served_shop import SENT, Shop, Sum, Sum2
from support.polling import until
from urls import url_of

from dengine_sm import ClientError, ConfigError, connect, connect_async

raises(ConfigError, connect, Shop, "data/", host=True)
shop = connect(Shop, "data/")
with shop.serve() as served:
    assert served is shop and shop.execute(Shop.place, "chair") == 1
    until(lambda: SENT == ["chair"])
    shop.execute(Shop.place, "blocking")
    until(lambda: "blocking" in SENT)
    with connect(Shop, "data/") as client:  # an async task that blocks delays no command
        assert client.execute(Shop.place, "desk") == 3
    SENT.append("released")
with closing(connect(Shop, "data/", timeout_s=1)) as client:
    assert "serve()" in str(raises(ClientError, client.execute, Shop.place, "lost"))
with connect(Shop, "data/", readonly=True) as report:
    assert report.query(Shop.items) == ["chair", "blocking", "desk"]
with connect(Shop, "data/") as shop:
    shop.serve()
    assert shop.execute(Shop.place, "lamp") == 4


async def awaited():
    async with connect_async(Shop, "data/").serve() as shop:
        assert await shop.execute(Shop.place, "shelf") == 5
    total = connect_async(Sum, "sum/")
    await total.serve()
    assert await total.execute(b"5") == b"5"
    await total.close()


asyncio.run(awaited())
with connect(Sum, "sum/").serve() as total:
    with closing(connect(Sum2, "sum/")) as newer:  # a client upgrades nothing
        raises(ConfigError, newer.execute, b"1")
    assert total.execute(b"2") == b"7"
with connect(Sum2, "sum/").serve() as total:
    assert total.query(b"total") == b"7"
with connect(type("Plain", (Sum,), {"needs_serve": False}), "plain/").serve() as total:
    assert total.execute(b"1") == b"1"

with url_of("postgres") as url:
    with connect(Shop, url).serve():
        pass
    with connect(Shop, url) as client:  # it commits without a service, and runs no task
        client.execute(Shop.place, "sofa")
        assert client.status()["machine"]["tasks"]["pending"] == 1 and "sofa" not in SENT
    with connect(Shop, url).serve():
        until(lambda: "sofa" in SENT)
