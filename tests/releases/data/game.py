"""A machine with calls that hold the GIL. As a program, a host that writes until its input ends."""

import select
import sys
from ctypes import PyDLL
from datetime import timedelta

from dengine_sm import Machine, command, connect, query

attempts = []


class Game(Machine):
    views: int = 0
    ranks: int = 0

    @command
    def view(self) -> None:
        self.views += 1

    @command
    def rank(self, takes_s: float) -> None:
        attempts.append(takes_s)
        PyDLL(None).usleep(int(takes_s * 1e6))  # as a sort does, but as long on any computer
        self.ranks += 1

    @command
    def rank_soon(self, takes_s: float) -> None:
        self.call_later(timedelta(0), Game.rank, takes_s)

    @query
    def counts(self) -> tuple[int, int]:
        return self.views, self.ranks


if __name__ == "__main__":
    with connect(Game, sys.argv[1]).serve() as game:
        game.execute(Game.view)
        print("ready", flush=True)
        views = 1
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            game.execute(Game.view)
            views += 1
        print(views, *game.query(Game.counts), flush=True)
