"""Watches orders, and writes others: `watched_queries.py ADDRESS WATCHES WRITES PAUSE_S`.

It prints a line when the watches are open. After a line of input it writes, and prints another. It
keeps the watches until the input ends.
"""

import asyncio
import sys

from shop import ANY_ORDER, Shop

from dengine_sm.client import Client

_TIMEOUT_S = 600


async def main(address: str, count: int, writes: int, pause_s: float) -> None:
    async with Client(address, timeout_s=_TIMEOUT_S) as client:
        await client.execute(Shop.put_page, dict.fromkeys(range(count), ANY_ORDER))
        watches = [client.watch_query(Shop.get, number) for number in range(count)]
        await asyncio.gather(*map(anext, watches))
        await client.execute(Shop.put, count, ANY_ORDER)
        print("open", flush=True)

        await asyncio.to_thread(sys.stdin.readline)
        for number in range(count + 1, count + 1 + writes):
            await client.execute(Shop.put, number, ANY_ORDER)
            await asyncio.sleep(pause_s)
        print("written", flush=True)

        await asyncio.to_thread(sys.stdin.read)
        await asyncio.gather(*(watch.aclose() for watch in watches))


if __name__ == "__main__":
    address, count, writes, pause_s = sys.argv[1:]
    asyncio.run(main(address, int(count), int(writes), float(pause_s)))
