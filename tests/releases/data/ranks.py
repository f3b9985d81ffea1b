"""Run on 1602308, it wrote 1602308-ranks.tar.xz, whose tables sort enum members by name."""

import sys
from dataclasses import dataclass
from datetime import datetime
from enum import IntEnum, StrEnum
from zoneinfo import ZoneInfo

from dengine_sm import Machine, Table, command, connect, query, table


class Rank(IntEnum):
    LOW = 1
    HIGH = 3


class Code(StrEnum):
    FIRST = "a"


@dataclass
class Row:
    rank: Rank | int
    code: Code | str | None = None


@dataclass
class Booking:
    at: datetime
    note: str = ""


BOOKING = Booking(datetime(2030, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")))


class Ranks(Machine):
    rows: Table[int, Row] = table(indexes=["rank"], unique=["code"])
    keyed: Table[Rank | int, str]

    @command
    def put(self, key: int, row: Row | None) -> None:
        if row is None:
            del self.rows[key]
        else:
            self.rows[key] = row

    @command
    def name(self, key: Rank | int, text: str) -> None:
        self.keyed[key] = text

    @command
    def forget(self) -> int:
        for key in self.keyed:
            del self.keyed[key]
        return len(self.keyed)

    @command
    def book(self, booking: Booking) -> int:
        return len(self.rows)

    @query
    def all(self) -> tuple[list[int], list[int], list[str]]:
        by_rank, coded = self.rows.index("rank").range(), self.rows.index("code").find("a")
        return [*by_rank.keys()], [*coded.keys()], [*self.keyed.values()]


if __name__ == "__main__":
    with connect(Ranks, sys.argv[1]) as ranks:
        ranks.once("key").execute(Ranks.book, BOOKING)
        for number, row in enumerate([Row(Rank.HIGH, "a"), Row(2, Code.FIRST), Row(Rank.LOW)]):
            ranks.execute(Ranks.put, number, row)
        for key, text in [(Rank.HIGH, "high"), (2, "two"), (Rank.LOW, "low"), (1, "one")]:
            ranks.execute(Ranks.name, key, text)
        print(ranks.query(Ranks.all))
