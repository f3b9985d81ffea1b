"""A process that only serves the shop of examples/tickets; see services.py."""

import signal
import sys

from tickets.shop import DATA, Shop

from dengine_sm import connect

if __name__ == "__main__":
    with connect(Shop, DATA) as shop, shop.serve():
        print("serving", file=sys.stderr)
        signal.pause()
