"""A process that only serves the shop of examples/tickets; see services.py."""

import signal
import sys

from tickets.shop import DATA, Shop

from dengine_sm import connect

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with connect(Shop, DATA) as shop, shop.serve():
        print("serving", file=sys.stderr)
        signal.pause()
