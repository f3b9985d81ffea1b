"""Does one job on the shop, as a user's script would: `shop_job.py JOB DATA BACKEND [ARGUMENT]`."""

import csv
import signal
import sys
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from importlib import import_module
from itertools import islice

from shop import ANY_ORDER, Order, Shop

from dengine_sm import Connection, connect

_TIMEOUT_S = 3600
_PAGE_ROWS = 1000


def _orders_in(path: str) -> Iterator[tuple[int, Order]]:
    with open(path, newline="") as file:
        for number, email, day, amount in csv.reader(file):
            yield int(number), Order(email, date.fromisoformat(day), Decimal(amount))


def _import(shop: Connection[Shop], path: str) -> None:
    shop.execute_many(Shop.put, _orders_in(path))


def _import_singly(shop: Connection[Shop], path: str) -> None:
    for number, order in _orders_in(path):
        shop.execute(Shop.put, number, order)


def _import_in_pages(shop: Connection[Shop], path: str) -> None:
    orders = _orders_in(path)
    while page := dict(islice(orders, _PAGE_ROWS)):
        shop.execute(Shop.put_page, page)


def _put(shop: Connection[Shop]) -> None:
    shop.execute(Shop.put, 0, ANY_ORDER)


def _die(shop: Connection[Shop]) -> None:
    _put(shop)
    signal.raise_signal(signal.SIGKILL)


def _serve(shop: Connection[Shop]) -> None:
    _put(shop)
    print("ready", flush=True)
    sys.stdin.read()


_SERVING_JOBS = {
    "import": _import,
    "singly": _import_singly,
    "pages": _import_in_pages,
    "put": _put,
    "die": _die,
    "serve": _serve,
}


def main(job: str, data: str, backend: str, *arguments: str) -> None:
    if job == "report":
        with connect(Shop, data, readonly=True) as shop:
            assert shop.query(Shop.get, 1) is not None
    elif job == "call":
        with connect(Shop, data) as shop:
            _put(shop)
    elif job == "deploy":
        later_class = getattr(import_module("later_shops"), *arguments)
        with connect(later_class, data, timeout_s=_TIMEOUT_S) as later, later.serve():
            pass
    else:
        with connect(Shop, data, backend=backend, timeout_s=_TIMEOUT_S) as shop, shop.serve():
            _SERVING_JOBS[job](shop, *arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
